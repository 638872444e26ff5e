// The panel for one key: its value, its metadata, and the buttons to edit, delete and download it.

import { html, nothing } from "../lit-html.js";
import { call, range, timeToLive } from "../lib/api.js";
import { array, beginning, text } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, id, keyName, milliseconds, moment, relativeTime, shown, size, span } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { formatJson } from "../lib/json.js";
import { guards, mayLeave } from "../lib/navigation.js";
import { mayWrite } from "../lib/permissions.js";
import { confirmButton } from "../lib/presses.js";
import { isInternal } from "../lib/reserved.js";
import { address, attempt, keyAddress, update } from "../lib/screen.js";
import { compareAndSwap } from "../lib/writes.js";
import { decode, headerList, wholeText } from "./content.js";
import { Editor } from "./editor.js";
import { loading, readOnly } from "./widgets.js";

const INITIAL_BYTES = 16_384; // how much of a long value is shown until the user clicks "Show all"

const state = {
  key: undefined,
  at: null, // {revision}, or null for now
  kv: null,
  content: null, // the result of contentOf(), cached because a long value takes a while
  isLoaded: false,
  change: null, // the change that wrote the value
  lease: null,
  expiry: 0, // the time at which the key's TTL ends
  isWhole: false,
  isRaw: false,
};
let editor = null;
let newestRead = 0; // an older read must not replace what a newer one has shown

guards.add(() => editor?.loss());

export const isOpen = () => state.key !== undefined || editor !== null;

function setEditor(next) {
  if (editor) editor.isShown = false;
  editor = next;
  update();
}

/** Call this when the user has left the page. A reload or a new login keeps the editor. */
export const closeEditor = () => setEditor(null);

export function open(key, at) {
  newestRead += 1;
  Object.assign(state, { key, at, kv: null, isLoaded: false, isRaw: state.isRaw && key === state.key });
  if (key !== undefined) record(at ? kvctl(["history", "state", "--at", at.revision], key) : kvctl(["get"], key));
}

/** Bring the panel up to date. The value is read only if it has changed, since it may be large. */
export async function read(signal = undefined) {
  const [{ key, at, kv: known, isLoaded }, number] = [state, ++newestRead];
  if (key === undefined || (at && isLoaded)) return;
  const get = async (keysOnly) => (await range(key, "", { at, keysOnly, signal })).kvs[0] ?? null;
  const isSame = known && (await get(true))?.mod_revision === known.mod_revision;
  const kv = isSame ? known : await get(false);
  const [ttl, lease, change] = await Promise.all([
    kv && !at ? timeToLive(key, signal) : 0,
    kv && !at ? leaseOf(kv, signal) : null,
    kv && !isSame ? lastChange(kv, signal) : state.change,
  ]);
  if (number !== newestRead) return;
  Object.assign(state, { lease, change, expiry: ttl && Date.now() + ttl });
  if (!isSame) display({ kv, isLoaded: true, isWhole: false });
}

function display(changes) {
  Object.assign(state, changes);
  state.content = state.kv && contentOf(state);
  update();
}

/** Open the editor for a new key. */
export async function create(folder) {
  if (await mayLeave()) setEditor(new Editor(null, { folder }));
}

/** Return the change that wrote the value, or null if history is not available. */
async function lastChange({ key, mod_revision: revision }, signal) {
  const request = { from_revision: revision, to_revision: revision, limit: 1 };
  try {
    return (await readChanges([[key, ""]], request, signal)).changes[0] ?? null;
  } catch (error) {
    if (error.name === "AbortError") throw error;
    return null;
  }
}

async function leaseOf({ lease }, signal) {
  return lease === "0" ? null : call("lease/timetolive", { ID: lease }, signal);
}

/** close: closes the panel. changed: updates the list of keys, and gets a key that was deleted. */
export function view({ isPast, close, changed }) {
  if (editor) {
    const done = (key) => {
      closeEditor();
      changed();
      display({ kv: null, isLoaded: false }); // an edit of the old value would conflict with the user's own save
      if (key === state.key) attempt(() => read());
      else location.hash = keyAddress(key);
    };
    return editor.view(done, async () => (await mayLeave()) && closeEditor());
  }
  const { key, kv } = state;
  return html`
    <h2>
      <span class="mono">${keyName(key)}</span>
      <button class="quiet" aria-label="Close" title="Close" @click=${close}>✕</button>
    </h2>
    ${kv ? [facts(kv), buttons(kv, isPast, changed), content(kv)] : missing(isPast)}
  `;
}

function missing(isPast) {
  if (!state.isLoaded) return loading();
  return html`<p class="note">${isPast ? "This key did not exist at that time." : "This key does not exist."}</p>
    <div class="buttons">${historyLink(state.key)}</div>`;
}

const historyLink = (key) => html`<a class="button" href=${address("changes", { key })}>History</a>`;

function facts(kv) {
  const { change, expiry, lease } = state;
  const ttl = Number(lease?.TTL ?? 0);
  return html`<dl class="facts">
    <dt>Modified</dt>
    <dd>
      ${Number(change?.time ?? 0) ? relativeTime(milliseconds(change.time)) : nothing}
      ${change?.user ? html`by <b><bdi>${change.user}</bdi></b>` : nothing}
      <small>revision ${count(kv.mod_revision)}</small>
    </dd>
    <dt>Version</dt>
    <dd>${count(kv.version)} <small>created at revision ${count(kv.create_revision)}</small></dd>
    <dt>Size</dt>
    <dd>${size(kv.value.length)}</dd>
    ${
      expiry
        ? html`<dt>TTL</dt>
            <dd>expires ${relativeTime(expiry)} <small>${moment(expiry)}</small></dd>`
        : nothing
    }
    ${
      kv.lease === "0"
        ? nothing
        : html`<dt>Lease</dt>
            <dd>
              <a class="mono" href=${address("leases", { id: id(kv.lease) })}>${id(kv.lease)}</a>
              ${lease ? html`<small>${ttl > 0 ? `expires in ${span(ttl)}` : "expiring"}</small>` : nothing}
            </dd>`
    }
  </dl>`;
}

function buttons(kv, isPast, changed) {
  const edit = () => setEditor(new Editor(kv, { expiry: state.expiry }));
  const question = html`Delete <span class="mono">${keyName(kv.key)}</span>?`;
  const confirmation = isInternal(kv.key) ? "Delete, although subscribers may depend on it" : "Delete this key";
  return html`<div class="buttons">
    ${
      isPast || !mayWrite(kv.key)
        ? nothing
        : html`<button class="primary" @click=${edit}>Edit</button>
            ${confirmButton("Delete", question, confirmation, () => remove(kv, changed))}`
    }
    ${historyLink(kv.key)}
    <button @click=${() => download(kv)}>Download</button>
    ${isPast || mayWrite(kv.key) ? nothing : readOnly("this key")}
    ${
      state.content.hasRaw
        ? html`<label class="check end" title="Show the value exactly as it is stored">
            <input
              type="checkbox"
              name="raw"
              .checked=${state.isRaw}
              @change=${() => display({ isRaw: !state.isRaw })}
            />
            Raw
          </label>`
        : nothing
    }
  </div>`;
}

function content({ value }) {
  const { headers, body, isCut } = state.content;
  return html`
    ${headerList(headers)}
    <pre class="value" tabindex="0">${body}</pre>
    ${isCut ? html`<button @click=${() => display({ isWhole: true })}>Show all ${size(value.length)}</button>` : nothing}
  `;
}

function contentOf({ kv: { key, value }, isRaw, isWhole }) {
  const message = decode(key, value);
  const formatted = formatJson(message.body) ?? message.body;
  const bytes = isRaw ? value : formatted;
  const isLong = bytes.length > INITIAL_BYTES;
  const isCut = isLong && !isWhole;
  let body;
  if (!bytes) body = html`<i>empty</i>`;
  else if (isLong && isWhole) body = wholeText(bytes);
  else body = shown(beginning(bytes, INITIAL_BYTES), "\n\t");
  return { headers: isRaw ? [] : message.headers, body, isCut, hasRaw: formatted !== value };
}

function download({ key, value }) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([array(value)]));
  link.download = (text(key) ?? "value").split("/").filter(Boolean).at(-1) ?? "value";
  link.click();
  URL.revokeObjectURL(link.href);
}

async function remove(kv, changed) {
  const { succeeded } = await compareAndSwap(kv.key, kv, { value: null });
  if (succeeded) changed(kv.key);
  await read();
  if (!succeeded) throw new Error("Not deleted. The key has changed since it was loaded; its current state is shown.");
}

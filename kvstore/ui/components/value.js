// The panel for one key: its value, its metadata, and the buttons to edit, delete and download it.

import { html, nothing } from "../lit-html.js";
import { call, range, timeToLive } from "../lib/api.js";
import { array, beginning, escaped, text } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, id, keyName, milliseconds, moment, relativeTime, shown, size, span } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { formatJson } from "../lib/json.js";
import { mayWrite } from "../lib/permissions.js";
import { isInternal } from "../lib/reserved.js";
import { address, attempt, keyAddress, update } from "../lib/screen.js";
import { compareAndSwap } from "../lib/writes.js";
import { decode, headerList } from "./content.js";
import { Editor } from "./editor.js";
import { confirmButton, loading } from "./widgets.js";

const INITIAL_BYTES = 16_384; // how much of a long value is shown until the user clicks "Show all"

const state = {
  key: undefined,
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

export const isOpen = () => state.key !== undefined || editor !== null;

export async function open(key, at, signal) {
  if (key !== state.key) {
    editor = null;
    Object.assign(state, { key, kv: null, isLoaded: false, isRaw: false });
  }
  if (key === undefined) return;
  record(at ? kvctl(["history", "state", "--at", at.revision], key) : kvctl(["get"], key));
  await load(at, signal);
}

async function load(at = null, signal = undefined) {
  const { key } = state;
  const [{ kvs }, ttl] = await Promise.all([range(key, "", { at, signal }), at || !key ? 0 : timeToLive(key, signal)]);
  const [kv = null] = kvs;
  if (key !== state.key) return;
  display({ kv, isLoaded: true, isWhole: false, change: null, lease: null, expiry: ttl && Date.now() + ttl });
  if (!kv) return;
  [state.change, state.lease] = await Promise.all([lastChange(kv, signal), at ? null : leaseOf(kv, signal)]);
  update();
}

function display(changes) {
  Object.assign(state, changes);
  state.content = state.kv && contentOf(state);
  update();
}

/** Open the editor for a new key. */
export function create(folder) {
  editor = new Editor(null, { folder });
  update();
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

/** close: closes the panel. changed: reloads the list of keys. */
export function view({ isPast, close, changed }) {
  if (editor) {
    const done = (key) => {
      editor = null;
      changed();
      display({ kv: null, isLoaded: false }); // an edit of the old value would conflict with the user's own save
      if (key === state.key) attempt(load);
      else location.hash = keyAddress(key);
    };
    return editor.view(done, () => ((editor = null), update()));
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
  return html`<p class="note">${isPast ? "This key did not exist at that time." : "This key does not exist."}</p>`;
}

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
  const edit = () => ((editor = new Editor(kv, { expiry: state.expiry })), update());
  const confirmation = isInternal(kv.key) ? "Delete, although subscribers may depend on it" : "Delete this key";
  return html`<div class="buttons">
    ${
      isPast || !mayWrite(kv.key)
        ? nothing
        : html`<button class="primary" @click=${edit}>Edit</button>
            ${confirmButton(kv, "Delete", confirmation, () => attempt(() => remove(kv, changed)))}`
    }
    <a class="button" href=${address("changes", { key: kv.key })}>History</a>
    <button @click=${() => download(kv)}>Download</button>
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
  else if (isLong && isWhole) body = text(bytes) ?? escaped(bytes, "\n\t");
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
  await load();
  if (!succeeded) throw new Error("Not deleted. The key has changed since it was loaded; its current state is shown.");
  changed();
}

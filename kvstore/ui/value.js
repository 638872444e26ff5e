// One key: its value, who wrote it, its lease; and the deletion of it.

import { html, nothing } from "./lit-html.js";
import { call, range, stream } from "./api.js";
import { array, beginning, escaped, text, toBase64 } from "./bytes.js";
import { kvctl, kvctlTxn, tell } from "./commands.js";
import { Editor } from "./editor.js";
import { address, attempt, update } from "./screen.js";
import { ago, count, id, keyName, milliseconds, moment, shown, size, span } from "./format.js";

const SHOWN = 16_384; // bytes of a long value that are shown at first

const state = {
  key: undefined,
  kv: null,
  content: null, // what is shown of its value
  isRead: false,
  change: null, // the one that wrote it
  lease: null,
  isWhole: false,
  isSure: false, // that it shall be deleted
};
let editor = null;

export const isOpen = () => state.key !== undefined || editor !== null;

export async function open(key, at, signal) {
  const isOther = key !== state.key;
  if (isOther) editor = null;
  Object.assign(state, { key, isWhole: false, isSure: false });
  if (isOther) Object.assign(state, { kv: null, isRead: false });
  if (key === undefined) return;
  tell(at ? kvctl(["history", "state", "--at", at.revision], key) : kvctl(["get"], key));
  const { kvs } = await range(key, "", { at, signal });
  const kv = kvs[0] ?? null;
  Object.assign(state, { kv, content: kv && contentOf(kv.value, false), isRead: true, change: null, lease: null });
  update();
  if (!state.kv) return;
  const found = await Promise.all([lastChange(state.kv, signal), at ? null : leaseOf(state.kv, signal)]);
  [state.change, state.lease] = found;
  update();
}

/** Write a new key. */
export function begin(folder) {
  editor = new Editor(null, folder);
  update();
}

/** When and by whom. It is an addition: without it, the value is still right. */
async function lastChange({ key, mod_revision: revision }, signal) {
  const request = { key: toBase64(key), from_revision: revision, to_revision: revision, limit: 1 };
  try {
    for await (const { changes = [] } of stream("history/read", request, signal)) if (changes.length) return changes[0];
  } catch (error) {
    if (error.name === "AbortError") throw error;
  }
  return null;
}

async function leaseOf({ lease }, signal) {
  return lease === "0" ? null : call("lease/timetolive", { ID: lease }, signal);
}

/** close: leave the key. changed: the list has to be read again. */
export function page({ isPast, close, changed }) {
  if (editor) {
    const done = (key) => {
      editor = null;
      changed();
      if (key === state.key) attempt(() => open(key, null));
      else if (key) location.hash = address("keys", { in: key.slice(0, key.lastIndexOf("/") + 1), key });
      update();
    };
    return editor.page(done, () => ((editor = null), update()));
  }
  const { key, kv, isRead } = state;
  return html`
    <h2>
      <span>${keyName(key)}</span><button class="close" aria-label="Close" title="Close" @click=${close}>✕</button>
    </h2>
    ${kv ? [facts(kv), buttons(kv, isPast, changed), content(kv.value)] : missing(isRead, isPast)}
  `;
}

function missing(isRead, isPast) {
  return html`<p class="note">
    ${!isRead ? "Reading …" : isPast ? "This key did not exist then." : "This key does not exist."}
  </p>`;
}

function facts(kv) {
  const { change, lease } = state;
  const at = change && Number(change.time) ? milliseconds(change.time) : null;
  return html`<dl class="facts">
    <dt>Changed</dt>
    <dd>
      ${at === null ? nothing : html`<time title=${moment(at)}>${ago(at)}</time>`}
      ${change?.user ? html`by <b><bdi>${change.user}</bdi></b>` : nothing}
      <small>revision ${count(kv.mod_revision)}</small>
    </dd>
    <dt>Version</dt>
    <dd>${count(kv.version)}<small>since revision ${count(kv.create_revision)}</small></dd>
    <dt>Size</dt>
    <dd>${size(kv.value.length)}</dd>
    ${
      kv.lease === "0"
        ? nothing
        : html`<dt>Lease</dt>
            <dd>
              <a href=${address("leases", { id: id(kv.lease) })}>${id(kv.lease)}</a>
              ${lease ? html`<small>${timeLeft(Number(lease.TTL ?? 0))}</small>` : nothing}
            </dd>`
    }
  </dl>`;
}

const timeLeft = (seconds) => (seconds > 0 ? `${span(seconds)} left` : "at its end");

function buttons(kv, isPast, changed) {
  return html`<div class="buttons">
    ${
      isPast
        ? nothing
        : html`<button class="primary" @click=${() => ((editor = new Editor(kv)), update())}>Edit</button> ${
              state.isSure
                ? html`<button class="danger" @click=${() => remove(kv, changed)}>Yes, delete this key</button>`
                : html`<button @click=${() => ((state.isSure = true), update())}>Delete</button>`
            }`
    }
    <a class="button" href=${address("changes", { key: kv.key })}>Changes</a>
    <button @click=${() => save(kv)}>Download</button>
  </div>`;
}

function content(value) {
  const isLong = value.length > SHOWN && !state.isWhole;
  return html`
    <pre class="value" tabindex="0">${state.content}</pre>
    ${isLong ? html`<button @click=${showAll}>Show all ${size(value.length)}</button>` : nothing}
  `;
}

function showAll() {
  Object.assign(state, { isWhole: true, content: contentOf(state.kv.value, true) });
  update();
}

/** What is shown of a value. It is made once, since a long one takes a while. */
function contentOf(value, isWhole) {
  if (!value) return html`<i>empty</i>`;
  if (!isWhole && value.length > SHOWN) return shown(beginning(value, SHOWN), "\n\t");
  return text(value) ?? (value.length > SHOWN ? escaped(value, "\n\t") : shown(value, "\n\t"));
}

function save({ key, value }) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([array(value)]));
  link.download = (text(key) ?? "value").split("/").filter(Boolean).at(-1) ?? "value";
  link.click();
  URL.revokeObjectURL(link.href);
}

function remove(kv, changed) {
  const compare = { result: "EQUAL", target: "MOD", key: toBase64(kv.key), mod_revision: kv.mod_revision };
  return attempt(async () => {
    tell(kvctlTxn(["mod", kv.mod_revision], kv.key, "del", kv.key));
    const { succeeded } = await call("kv/txn", {
      compare: [compare],
      success: [{ request_delete_range: { key: toBase64(kv.key) } }],
    });
    await open(kv.key, null);
    if (!succeeded)
      throw new Error("Somebody has changed this key meanwhile. It is not deleted; this is its new value.");
    changed();
  });
}

// The form that writes a key. It saves with compare-and-swap, so it never overwrites a change that the user has not seen.
// It starts with the stored text. With escapes, a backslash is written twice. A key below kvstore/ needs a
// confirmation, because saving it can publish a message or move an offset.

import { html, nothing } from "../lit-html.js";
import { isOutcomeUnknown } from "../lib/api.js";
import { escaped, fromArray, text, unescaped, utf8, wanted } from "../lib/bytes.js";
import { count, id, idOf, keyName, relativeTime } from "../lib/format.js";
import { formatJson } from "../lib/json.js";
import { sideEffect } from "../lib/reserved.js";
import { messageOf, reveal, update } from "../lib/screen.js";
import { compareAndSwap } from "../lib/writes.js";
import { diff } from "./diff.js";

const LONG_BYTES = 131_072; // browsers take seconds to show a longer value in a text field

export class Editor {
  /**
   * kv: the current state of the key, or null for a new key, whose name is prefilled with `folder`.
   * expiry: the time at which the key's TTL ends, or 0.
   */
  constructor(kv, { folder = "", expiry = 0 }) {
    this.problem = "";
    this.expiry = expiry;
    this.load(kv);
    this.isEscaped ||= text(folder) === null;
    this.key = this.toField(folder);
  }

  load(kv) {
    const value = kv?.value ?? "";
    this.kv = kv;
    this.conflict = null; // after a refused save: {current, diff}, where `current` is null for a deleted key
    this.file = null; // the bytes of the chosen file
    this.isLong = value.length > LONG_BYTES;
    this.isEscaped = !this.isLong && text(value) === null;
    this.value = this.isLong ? "" : this.toField(value);
    this.ttl = "";
    this.removesTtl = false;
    this.lease = this.leaseBefore = kv && kv.lease !== "0" ? id(kv.lease) : "";
  }

  toField(bytes) {
    return this.isEscaped ? escaped(bytes, "\n\t") : text(bytes);
  }

  fromField(typed) {
    return this.isEscaped ? unescaped(typed) : utf8(typed);
  }

  view(done, cancel) {
    const { kv, problem, conflict } = this;
    const warning = sideEffect(kv?.key ?? wanted(this.key));
    return html`<form
      class="editor"
      @submit=${(event) => (event.preventDefault(), this.save(done))}
      @keydown=${(event) => {
        if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.requestSubmit();
      }}
    >
      <h2>${kv ? html`<span class="mono">${keyName(kv.key)}</span>` : "New key"}</h2>
      ${
        kv
          ? nothing
          : html`<label>Key <input name="key" spellcheck="false" .value=${this.key} @input=${this.onInput} /></label>`
      }
      ${
        this.isLong
          ? html`<p class="note">This value is too large to edit here. Download it, edit the file and upload it.</p>`
          : this.valueField()
      }
      <div class="pair">
        <label>Upload a file as the value <input type="file" @change=${this.onFile} /></label>
        <label>
          Lease ID <small>optional</small>
          <input name="lease" spellcheck="false" .value=${this.lease} @input=${this.onInput} />
        </label>
        ${this.ttlFields()}
      </div>
      ${warning ? html`<label class="check warning"><input type="checkbox" required /> ${warning} Save anyway.</label>` : nothing}
      <div class="outcome">
        ${problem ? html`<p class="problem" role="alert">${problem}</p>` : this.conflictNotice()}
        <div class="buttons">
          <button class=${conflict ? "danger" : "primary"} title="Ctrl+Enter">
            ${conflict ? "Overwrite" : "Save"}
          </button>
          ${conflict?.current ? html`<button type="button" @click=${this.onLoadCurrent}>Load current value</button>` : nothing}
          <button type="button" @click=${cancel}>Cancel</button>
        </div>
      </div>
    </form>`;
  }

  valueField() {
    const hasFile = this.file !== null;
    return html`<label>
        Value
        <textarea
          name="value"
          rows="9"
          spellcheck="false"
          ?disabled=${hasFile}
          .value=${this.value}
          @input=${this.onInput}
        ></textarea>
      </label>
      <div class="bar">
        <label class="check grow">
          <input type="checkbox" .checked=${this.isEscaped} @change=${this.onEscapes} />
          Use escapes
          <small><code>\\xff</code> byte, <code>\\u202e</code> character, <code>\\\\</code> backslash</small>
        </label>
        <button type="button" ?disabled=${hasFile || formatJson(this.value) === null} @click=${this.onFormat}>
          Format JSON
        </button>
      </div>`;
  }

  ttlFields() {
    const { expiry, kv, removesTtl } = this;
    const toggle = () => ((this.removesTtl = !removesTtl), update());
    return html`<div>
      <label>
        TTL in seconds <small>${expiry ? ["expires ", relativeTime(expiry)] : "optional"}</small>
        <input
          name="ttl"
          inputmode="decimal"
          placeholder=${kv && !removesTtl ? "unchanged" : ""}
          ?disabled=${removesTtl}
          .value=${this.ttl}
          @input=${this.onInput}
        />
      </label>
      ${
        expiry
          ? html`<label class="check">
              <input type="checkbox" name="persist" .checked=${removesTtl} @change=${toggle} /> Remove the TTL
            </label>`
          : nothing
      }
    </div>`;
  }

  conflictNotice() {
    if (!this.conflict) return nothing;
    const { current, diff: changes } = this.conflict;
    if (!current) {
      return html`<p class="problem" role="alert">
        <b>Not saved.</b> The key was deleted or expired while you were editing.
      </p>`;
    }
    return html`<div class="problem" role="alert">
      <b>Not saved.</b> ${this.kv ? "The key was modified while you were editing" : "The key already exists"} (revision
      ${count(current.mod_revision)}).
      ${changes ? ["Overwriting will make this change:", changes] : "It has the same value."}
    </div>`;
  }

  onInput = ({ target }) => {
    this[target.name] = target.value;
    if (target.name === "key") this.conflict = null; // the conflict was about the previous key name
    update();
  };

  onFile = async ({ target }) => {
    const [file] = target.files;
    this.file = file ? fromArray(new Uint8Array(await file.arrayBuffer())) : null;
    update();
  };

  onFormat = () => {
    this.value = formatJson(this.value) ?? this.value;
    update();
  };

  /** Switch between plain text and escapes without changing the bytes. */
  onEscapes = ({ target }) => {
    const fields = this.kv ? ["value"] : ["key", "value"];
    try {
      const bytes = fields.map((name) => this.fromField(this[name]));
      if (!target.checked && bytes.some((one) => text(one) === null)) {
        throw new Error("The key or value contains bytes that can only be written as escapes.");
      }
      this.isEscaped = target.checked;
      fields.forEach((name, at) => (this[name] = this.toField(bytes[at])));
      this.problem = "";
    } catch (error) {
      target.checked = this.isEscaped;
      this.problem = error.message;
    }
    reveal(".outcome");
  };

  onLoadCurrent = ({ target }) => {
    target.form.querySelector("[type=file]").value = "";
    this.load(this.conflict.current);
    update();
  };

  async save(done) {
    try {
      const key = this.kv?.key ?? this.fromField(this.key);
      if (!key) throw new Error("Enter a key.");
      const ttl = this.newTtl();
      if (this.isLong && this.file === null && ttl === undefined) throw new Error("Choose a file.");
      const value = this.file ?? (this.isLong ? this.kv.value : this.fromField(this.value));
      const succeeded = await this.write(key, value, ttl);
      this.problem = "";
      if (succeeded) return done(key);
    } catch (error) {
      const verdict = isOutcomeUnknown(error) ? "The save was not confirmed. It is safe to repeat." : "Not saved.";
      this.problem = html`<b>${verdict}</b> ${messageOf(error)}`;
    }
    return reveal(".outcome");
  }

  /** Return the TTL in milliseconds, 0 to remove it, or undefined to keep it. */
  newTtl() {
    if (this.removesTtl) return 0;
    if (!this.ttl.trim()) return undefined;
    const ttl = Math.round(Number(this.ttl) * 1000);
    if (!(ttl > 0 && Number.isSafeInteger(ttl))) throw new Error("A TTL is a number of seconds, at least 0.001.");
    return ttl;
  }

  async write(key, value, ttl) {
    const base = this.conflict ? this.conflict.current : this.kv; // the state that the user has seen last
    const lease = base && this.lease === this.leaseBefore ? undefined : idOf(this.lease);
    if (!base && this.expiry && ttl === undefined) throw new Error("The key had a TTL. Enter a new TTL, or remove it.");
    const isOnlyTtl = ttl !== undefined && lease === undefined && value === base.value;
    const { succeeded, current } = await compareAndSwap(key, base, isOnlyTtl ? { ttl } : { value, lease, ttl });
    if (!succeeded)
      this.conflict = { current, diff: current && current.value !== value && diff(key, current.value, value) };
    return succeeded;
  }
}

// The form that writes a key. It saves with compare-and-swap, so it never overwrites a change that the user has not seen.

import { html, nothing } from "./lit-html.js";
import { isOutcomeUnknown } from "./api.js";
import { escaped, fromArray, text, unescaped, utf8 } from "./bytes.js";
import { diff } from "./diff.js";
import { count, id, idOf, keyName } from "./format.js";
import { formatJson } from "./json.js";
import { messageOf, reveal, update } from "./screen.js";
import { compareAndSwap } from "./writes.js";

const LONG_BYTES = 131_072; // browsers take seconds to show a longer value in a text field

export class Editor {
  /** kv: the current state of the key, or null for a new key, whose name is prefilled with `folder`. */
  constructor(kv, folder = "") {
    this.problem = "";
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
    return html`<form
      class="editor"
      @submit=${(event) => (event.preventDefault(), this.save(done))}
      @keydown=${(event) => {
        if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) this.save(done);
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
      </div>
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

  conflictNotice() {
    if (!this.conflict) return nothing;
    const { current, diff: changes } = this.conflict;
    if (!current) {
      return html`<p class="problem" role="alert"><b>Not saved.</b> The key was deleted while you were editing.</p>`;
    }
    return html`<div class="problem" role="alert">
      <b>Not saved.</b> ${this.kv ? "The key was modified while you were editing" : "The key already exists"} (revision
      ${count(current.mod_revision)}).
      ${changes ? ["Overwriting will make this change:", changes] : "It has the same value."}
    </div>`;
  }

  onInput = ({ target }) => {
    this[target.name] = target.value;
    if (target.name === "key") this.conflict = null; // it concerned another key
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
      if (this.isLong && this.file === null) throw new Error("Choose a file.");
      const succeeded = await this.write(key, this.file ?? this.fromField(this.value));
      this.problem = "";
      if (succeeded) return done(key);
    } catch (error) {
      const verdict = isOutcomeUnknown(error) ? "The save was not confirmed." : "Not saved.";
      this.problem = html`<b>${verdict}</b> ${messageOf(error)}`;
    }
    return reveal(".outcome");
  }

  async write(key, value) {
    const base = this.conflict ? this.conflict.current : this.kv; // the state that the user has seen last
    const lease = base && this.lease === this.leaseBefore ? undefined : idOf(this.lease);
    const { succeeded, current } = await compareAndSwap(key, base, value, lease);
    if (!succeeded)
      this.conflict = { current, diff: current && current.value !== value && diff(key, current.value, value) };
    return succeeded;
  }
}

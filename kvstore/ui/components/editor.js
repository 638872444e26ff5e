// The form that writes a key. It saves with compare-and-swap, so it never overwrites a change that the user has not seen.
// What is typed is stored as it is, unless the user turns on escapes. A key below kvstore/ needs a confirmation, because
// saving it can publish a message or move an offset.

import { html, nothing } from "../lit-html.js";
import { escaped, fromArray, fromUtf8, text, unescaped, utf8 } from "../lib/bytes.js";
import { count, id, idOf, keyName, relativeTime } from "../lib/format.js";
import { formatJson } from "../lib/json.js";
import { button, pressed } from "../lib/presses.js";
import { sideEffect } from "../lib/reserved.js";
import { messageOf, reveal, update } from "../lib/screen.js";
import { compareAndSwap, Unconfirmed } from "../lib/writes.js";
import { diff } from "./diff.js";

const LONG_BYTES = 131_072; // browsers take seconds to show a longer value in a text field

/** Return the text for a field without escapes, or null if it cannot hold the bytes. newline: "" for a single line. */
function plainText(bytes, newline) {
  const lines = newline ? bytes.split(newline) : [bytes];
  try {
    return lines.some((line) => /[\r\n]/.test(line)) ? null : fromUtf8(lines.join("\n"));
  } catch {
    return null;
  }
}

export class Editor {
  /**
   * kv: the current state of the key, or null for a new key, whose name is prefilled with `folder`.
   * expiry: the time at which the key's TTL ends, or 0.
   */
  constructor(kv, { folder = "", expiry = 0 }) {
    this.problem = "";
    this.expiry = expiry;
    this.isEscaped = false;
    this.isSaving = false;
    this.isShown = true; // false once the user has left, although a save may still be under way
    this.load(kv, folder);
  }

  load(kv, folder = "") {
    const value = kv?.value ?? "";
    this.kv = kv;
    this.conflict = null; // after a refused save: {current, diff, draft}, where `current` is null for a deleted key
    this.file = null; // the bytes of the chosen file
    this.isLong = value.length > LONG_BYTES;
    this.setFields({ key: folder, value: this.isLong ? "" : value });
    this.ttl = "";
    this.removesTtl = false;
    this.lease = this.leaseBefore = kv && kv.lease !== "0" ? id(kv.lease) : "";
    this.saved = this.draft();
  }

  /** A browser turns every line break into LF, so the editor remembers CRLF. Other bytes lock their field. */
  setFields(fields) {
    this.newline = fields.value.includes("\r\n") ? "\r\n" : "\n";
    this.locked = {};
    for (const [name, bytes] of Object.entries(fields)) {
      const [newline, plain] = name === "key" ? ["", ""] : [this.newline, "\n\t"];
      const typed = this.isEscaped ? null : plainText(bytes, newline);
      this[name] = typed ?? escaped(bytes, plain);
      if (!this.isEscaped && typed === null) this.locked[name] = bytes;
    }
  }

  /** Return the bytes of the field "key" or "value". Throws an Error for an invalid escape. */
  bytesOf(name) {
    if (this.isEscaped) return unescaped(this[name]);
    return this.locked[name] ?? utf8(this[name]).replaceAll("\n", this.newline);
  }

  draft() {
    return [this.key, this.value, this.file, this.ttl, this.removesTtl, this.lease];
  }

  differsFrom(draft) {
    return this.draft().some((one, at) => one !== draft[at]);
  }

  /** Return what the user would lose by leaving, or "". */
  loss() {
    if (this.isSaving)
      return "The save has not been confirmed yet. If it fails after you have left, your edit is lost.";
    return this.differsFrom(this.saved) ? "Your edit has not been saved." : "";
  }

  /** done: called with the key after a save, unless the user has typed on or left. */
  view(done, cancel) {
    const { kv, problem, conflict } = this;
    const warning = sideEffect(kv?.key ?? utf8(this.key));
    const overwrite = (control) => control.form.reportValidity() && this.save(conflict.current, done);
    return html`<form
      class="editor"
      autocomplete="off"
      @submit=${pressed(() => this.save(this.kv, done))}
      @keydown=${(event) => {
        if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.requestSubmit();
      }}
    >
      <h2>${kv ? html`<span class="mono">${keyName(kv.key)}</span>` : "New key"}</h2>
      ${kv ? nothing : this.keyField()}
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
        ${problem ? html`<p class="problem" role="alert">${problem}</p>` : nothing} ${this.conflictNotice()}
        <div class="buttons">
          <button class="primary" title="Ctrl+Enter">Save</button>
          <button type="button" @click=${cancel}>Cancel</button>
          ${conflict?.current ? html`<button type="button" @click=${this.onLoadCurrent}>Load current value</button>` : nothing}
          ${conflict ? button("Overwrite", overwrite, "danger") : nothing}
        </div>
      </div>
    </form>`;
  }

  keyField() {
    return html`<label>
      Key
      <input
        name="key"
        spellcheck="false"
        ?readonly=${"key" in this.locked}
        .value=${this.key}
        @input=${this.onInput}
      />
    </label>`;
  }

  escapesNote() {
    if (Object.keys(this.locked).length)
      return html`<p class="warning">
        Some of these bytes can be shown only as escapes. To edit them, check Use escapes.
      </p>`;
    const hasHidden = !this.isEscaped && text(utf8(this.key + this.value)) === null;
    return hasHidden ? html`<p class="note">This text has invisible characters. Use escapes shows them.</p>` : nothing;
  }

  valueField() {
    const [hasFile, isLocked] = [this.file !== null, "value" in this.locked];
    const mayFormat = !hasFile && !isLocked && formatJson(this.value) !== null;
    return html`<label>
        Value
        <textarea
          name="value"
          rows="9"
          spellcheck="false"
          ?disabled=${hasFile}
          ?readonly=${isLocked}
          .value=${this.value}
          @input=${this.onInput}
        ></textarea>
      </label>
      ${this.escapesNote()}
      <div class="bar">
        <label class="check grow">
          <input type="checkbox" .checked=${this.isEscaped} @change=${this.onEscapes} />
          Use escapes
          <small><code>\\xff</code> byte, <code>\\u202e</code> character, <code>\\\\</code> backslash</small>
        </label>
        <button type="button" ?disabled=${!mayFormat} @click=${this.onFormat}>Format JSON</button>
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
    const { current, diff: changes, draft } = this.conflict;
    if (!current) {
      return html`<p class="problem" role="alert">
        <b>Not saved.</b> The key was deleted or expired while you were editing.
      </p>`;
    }
    const effect = this.differsFrom(draft) ? "Your last save would have made" : "Overwriting will make";
    return html`<div class="problem" role="alert">
      <b>Not saved.</b> ${this.kv ? "The key was modified while you were editing" : "The key already exists"} (revision
      ${count(current.mod_revision)}). ${changes ? [`${effect} this change:`, changes] : "It has the same value."}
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
    try {
      const [fields, isUnchanged] = [{ key: this.bytesOf("key"), value: this.bytesOf("value") }, !this.loss()];
      this.isEscaped = target.checked;
      this.setFields(fields);
      if (isUnchanged) this.saved = this.draft();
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

  /** base: the state of the key that may be replaced. Only the button Overwrite passes that of a conflict. */
  async save(base, done) {
    if (this.isSaving) return;
    const sent = this.draft();
    let key = this.kv?.key;
    try {
      key ??= this.bytesOf("key");
      if (!key) throw new Error("Enter a key.");
      const ttl = this.newTtl();
      if (this.isLong && this.file === null && ttl === undefined) throw new Error("Choose a file.");
      const value = this.file ?? (this.isLong ? this.kv.value : this.bytesOf("value"));
      Object.assign(this, { problem: "", isSaving: true });
      await this.write(key, base, value, ttl);
    } catch (error) {
      this.problem = error instanceof Unconfirmed ? error.message : `Not saved. ${messageOf(error)}`;
    }
    this.isSaving = false;
    const failure = this.problem || (this.conflict && "Not saved. The key was modified while you were editing.");
    if (failure && !this.isShown) throw new Error(`${escaped(key)}: ${failure}`);
    if (failure) return reveal(".outcome");
    this.saved = sent;
    if (this.isShown && !this.differsFrom(sent)) done(key);
  }

  /** Return the TTL in milliseconds, 0 to remove it, or undefined to keep it. */
  newTtl() {
    if (this.removesTtl) return 0;
    if (!this.ttl.trim()) return undefined;
    const ttl = Math.round(Number(this.ttl) * 1000);
    if (!(ttl > 0 && Number.isSafeInteger(ttl))) throw new Error("A TTL is a number of seconds, at least 0.001.");
    return ttl;
  }

  async write(key, base, value, ttl) {
    const [draft, typedLease] = [this.draft(), this.lease];
    const lease = base && typedLease === this.leaseBefore ? undefined : idOf(typedLease);
    if (!base && this.expiry && ttl === undefined) throw new Error("The key had a TTL. Enter a new TTL, or remove it.");
    const isOnlyTtl = ttl !== undefined && lease === undefined && value === base.value;
    const { succeeded, revision, current } = await compareAndSwap(
      key,
      base,
      isOnlyTtl ? { ttl } : { value, lease, ttl },
    );
    const changes = current && current.value !== value && diff(key, current.value, value);
    this.conflict = succeeded ? null : { current, diff: changes, draft };
    if (!succeeded) return;
    // What the user has typed meanwhile is an edit of what was saved.
    this.kv = isOnlyTtl ? base : { key, value, mod_revision: revision };
    this.leaseBefore = typedLease;
  }
}

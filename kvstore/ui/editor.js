// Writes a key by compare-and-set: only if it is still as it was when the person began.

import { html, nothing } from "./lit-html.js";
import { call, keyValue } from "./api.js";
import { beginning, escaped, fromArray, text, toBase64, unescaped, utf8 } from "./bytes.js";
import { kvctlPut, tell } from "./commands.js";
import { attempt, update } from "./screen.js";
import { count, id, idOf, keyName, shown } from "./format.js";

const LONG = 131_072; // bytes, from which on browsers take seconds to show a text field

export class Editor {
  /** kv: what is there now; null for a new key, whose name then begins with `folder`. */
  constructor(kv, folder = "") {
    this.problem = "";
    this.begin(kv, kv?.value ?? "");
    this.isEscaped ||= text(folder) === null;
    this.key = this.typed(folder);
  }

  begin(kv, value) {
    this.kv = kv;
    this.other = undefined; // what somebody else has written meanwhile; null: they have deleted it
    this.file = null; // the bytes of the chosen one
    this.isLong = value.length > LONG;
    this.isEscaped = !this.isLong && text(value) === null;
    this.value = this.isLong ? "" : this.typed(value);
    this.lease = this.leaseBefore = kv && kv.lease !== "0" ? id(kv.lease) : "";
  }

  typed(bytes) {
    return this.isEscaped ? escaped(bytes, "\n\t") : text(bytes);
  }

  meant(typed) {
    return this.isEscaped ? unescaped(typed) : utf8(typed);
  }

  page(done, cancel) {
    const { kv, problem, other, isEscaped } = this;
    return html`<form
      class="editor"
      @submit=${(event) => (event.preventDefault(), this.save(done))}
      @keydown=${(event) => {
        if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) this.save(done);
      }}
    >
      <h2><span>${kv ? keyName(kv.key) : "A new key"}</span></h2>
      ${
        kv
          ? nothing
          : html`<label>Key <input name="key" spellcheck="false" .value=${this.key} @input=${this.take} /></label>`
      }
      ${
        this.isLong
          ? html`<p class="note">
              This value is too long for a text field. Download it, change the file, and choose it here.
            </p>`
          : html`<label>
              Value
              <textarea
                name="value"
                rows="14"
                spellcheck="false"
                ?disabled=${this.file !== null}
                .value=${this.value}
                @input=${this.take}
              ></textarea>
            </label>`
      }
      <label>${this.isLong ? "File" : "Or from a file"} <input type="file" @change=${this.choose} /></label>
      ${
        this.isLong
          ? nothing
          : html`<label class="check">
              <input type="checkbox" .checked=${isEscaped} @change=${this.turn} />
              Escapes: <code>\\xff</code> is a byte, <code>\\u202e</code> a character, <code>\\\\</code> a backslash
            </label>`
      }
      <label>
        Lease <small>the key is deleted when it ends; empty: never</small>
        <input name="lease" spellcheck="false" .value=${this.lease} @input=${this.take} />
      </label>
      ${problem ? html`<p class="problem" role="alert">${problem}</p>` : nothing}
      ${other === undefined ? nothing : this.conflict()}
      <div class="buttons">
        <button class="primary" title="Ctrl+Enter">${other === undefined ? "Save" : "Write mine all the same"}</button>
        <button type="button" @click=${cancel}>Cancel</button>
      </div>
    </form>`;
  }

  conflict() {
    const { other } = this;
    if (!other) return html`<p class="problem" role="alert">Somebody has deleted this key meanwhile.</p>`;
    return html`<div class="problem" role="alert">
      Somebody has written this key meanwhile (revision ${count(other.mod_revision)}):
      <pre class="value">${shown(beginning(other.value, 2000), "\n\t")}</pre>
      <button type="button" @click=${() => this.takeOther()}>Go on with theirs</button>
    </div>`;
  }

  take = ({ target }) => {
    this[target.name] = target.value;
  };

  choose = async ({ target }) => {
    const [file] = target.files;
    this.file = file ? fromArray(new Uint8Array(await file.arrayBuffer())) : null;
    update();
  };

  /** The same bytes, written the other way. */
  turn = ({ target }) => {
    const fields = this.kv ? ["value"] : ["key", "value"];
    try {
      const bytes = fields.map((name) => this.meant(this[name]));
      if (!target.checked && bytes.some((one) => text(one) === null)) {
        throw new Error("This has bytes or characters that can only be written as escapes.");
      }
      this.isEscaped = target.checked;
      fields.forEach((name, at) => {
        this[name] = this.typed(bytes[at]);
        target.form.elements[name].value = this[name];
      });
      this.problem = "";
    } catch (error) {
      target.checked = this.isEscaped;
      this.problem = error.message;
    }
    update();
  };

  takeOther() {
    this.begin(this.other, this.other.value);
    update();
  }

  async save(done) {
    let key;
    let value;
    let lease;
    try {
      key = this.kv?.key ?? this.meant(this.key);
      if (this.isLong && this.file === null) throw new Error("Choose a file.");
      value = this.file ?? this.meant(this.value);
      if (!key) throw new Error("A key has a name.");
      lease = idOf(this.lease);
      this.problem = "";
    } catch (error) {
      this.problem = error.message;
      update();
      return;
    }
    const written = await attempt(() => this.write(key, value, lease));
    if (written) done(key);
    update();
  }

  /** Whether it was written. lease: its id, "0" for none. */
  async write(key, value, lease) {
    // Whoever has seen what the others wrote and goes on, means to write over that.
    const base = this.other === undefined ? this.kv : this.other;
    const name = toBase64(key);
    const compare = base ? { target: "MOD", mod_revision: base.mod_revision } : { target: "VERSION", version: "0" };
    const isSame = Boolean(base) && this.lease === this.leaseBefore;
    const put = { key: name, value: toBase64(value), ...(isSame ? { ignore_lease: true } : { lease }) };
    const options = isSame ? ["--ignore-lease"] : lease === "0" ? [] : [`--lease=${id(lease)}`];
    tell(kvctlPut(base ? ["mod", base.mod_revision] : ["version", 0], key, value, options));
    const { succeeded = false, responses } = await call("kv/txn", {
      compare: [{ result: "EQUAL", key: name, ...compare }],
      success: [{ request_put: put }],
      failure: [{ request_range: { key: name } }],
    });
    if (succeeded) return true;
    const [found] = responses[0].response_range?.kvs ?? [];
    this.other = found ? keyValue(found) : null;
    return false;
  }
}

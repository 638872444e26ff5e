// One key in the diff view: how its value changed, and a button that restores the old value.

import { html, nothing } from "./lit-html.js";
import { diff } from "./diff.js";
import { count } from "./format.js";
import { isInternal } from "./reserved.js";
import { attempt, reveal } from "./screen.js";
import { badge, confirmButton, keyLink } from "./widgets.js";
import { compareAndSwap } from "./writes.js";

let lastRefused = null; // the Difference whose conflict is scrolled into view

export class Difference {
  /** before, after: the key at the two revisions, or null where it did not exist. */
  constructor(before, after) {
    this.key = (before ?? after).key;
    this.before = before;
    this.after = after;
    this.diff = diff(this.key, before?.value ?? null, after?.value ?? null);
    this.base = after; // a restore succeeds only if the key is still in this state
    this.conflict = null; // the template that explains a refused restore
    this.isRestored = false;
  }

  /** at: the revision at which the key's link opens it. history: the address of the key's changes. */
  view(at, history) {
    const { key, before, after } = this;
    const kind = !before ? ["created", "good"] : !after ? ["deleted", "bad"] : ["modified", "active"];
    return html`<section class="panel difference">
      <div class="bar">
        <h2>${keyLink(key, after ? at : before.mod_revision)} ${badge(...kind)}</h2>
        <a class="button" href=${history}>History</a>
        ${this.restoreButton()}
      </div>
      <div class=${lastRefused === this ? "outcome" : ""}>${this.conflict ?? nothing}</div>
      ${this.diff}
    </section>`;
  }

  restoreButton() {
    const { key, before, base } = this;
    if (isInternal(key)) return nothing; // a write would publish a message again, or move a consumer's offset
    if (this.isRestored) return html`<span role="status">${badge(before ? "Restored" : "Removed", "good")}</span>`;
    if (before?.erased) return badge("old value erased", "bad");
    const losesLease = before && !base && before.lease !== "0";
    const [label, confirmation] = before
      ? ["Restore old value", losesLease ? "Restore without a lease" : "Confirm restore"]
      : ["Undo creation", "Delete this key"];
    return confirmButton(this, label, confirmation, () => attempt(() => this.restore()));
  }

  async restore() {
    const { key } = this;
    const value = this.before?.value ?? null;
    const { succeeded, current } = await compareAndSwap(key, this.base, value);
    this.isRestored = succeeded || (current?.value ?? null) === value;
    this.conflict = null;
    if (this.isRestored) return;
    this.base = current;
    this.conflict = html`<div class="problem" role="alert">
      <b>Not restored.</b> The key has since been
      ${current ? `modified (revision ${count(current.mod_revision)})` : "deleted"}. Trying again will make this change:
      ${diff(key, current?.value ?? null, value)}
    </div>`;
    lastRefused = this;
    reveal(".outcome");
  }
}

// One key in the diff view: how its value changed, and a button that restores the old value.
// The button never writes an internal key. A restored key keeps its current lease, and a deleted key comes back without
// one. The key gets the old value's TTL, counted from the restore, or keeps its current TTL if the old one is unknown.

import { html, nothing } from "../lit-html.js";
import { timeToLive } from "../lib/api.js";
import { count, interval, keyName } from "../lib/format.js";
import { mayWrite } from "../lib/permissions.js";
import { confirmButton } from "../lib/presses.js";
import { isInternal } from "../lib/reserved.js";
import { reveal } from "../lib/screen.js";
import { compareAndSwap } from "../lib/writes.js";
import { diff } from "./diff.js";
import { badge, keyLink, readOnly } from "./widgets.js";

let lastRefused = null; // the Difference whose conflict is scrolled into view

export class Difference {
  /**
   * before, after: the key at the two revisions, or null where it did not exist.
   * ttl: the milliseconds of the old value's TTL, "0" if it had none, or undefined if history has not recorded it.
   */
  constructor(before, after, ttl) {
    this.ttl = ttl && Number(ttl);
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
    const { key, before } = this;
    if (isInternal(key)) return nothing; // a write would publish a message again, or move a consumer's offset
    if (this.isRestored) return html`<span role="status">${badge(before ? "Restored" : "Removed", "good")}</span>`;
    if (before?.erased) return badge("old value erased", "bad");
    if (!mayWrite(key)) return readOnly("this key");
    const [label, confirmation] = before
      ? ["Restore old value", `Confirm restore${this.consequences()}`]
      : ["Undo creation", "Delete this key"];
    const question = html`${before ? "Restore the old value of" : "Delete"} <span class="mono">${keyName(key)}</span>?`;
    return confirmButton(label, question, confirmation, () => this.restore());
  }

  consequences() {
    const { base, before, ttl } = this;
    const unknown = base ? "keeping the current TTL, if any" : "without the TTL that it may have had";
    const expiry = ttl === undefined ? unknown : ttl ? `with a TTL of ${interval(ttl)}` : "without a TTL";
    return ` ${expiry}${!base && before.lease !== "0" ? " and without its lease" : ""}`;
  }

  async restore() {
    const { key, ttl } = this;
    const value = this.before?.value ?? null;
    const { succeeded, current } = await compareAndSwap(key, this.base, { value, ttl });
    const hasOldValue = (current?.value ?? null) === value;
    this.isRestored = succeeded || (hasOldValue && (ttl === undefined || (!ttl && !(await timeToLive(key)))));
    this.conflict = null;
    if (this.isRestored) return;
    this.base = current;
    this.conflict = html`<div class="problem" role="alert">
      <b>Not restored.</b> The key has since been
      ${current ? `modified (revision ${count(current.mod_revision)})` : "deleted"}. Trying again will
      ${hasOldValue ? "restore only its TTL." : ["make this change:", diff(key, current?.value ?? null, value)]}
    </div>`;
    lastRefused = this;
    reveal(".outcome");
  }
}

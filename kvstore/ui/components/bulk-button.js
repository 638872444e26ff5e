// The button that cancels or deletes the tasks of a list.

import { html, nothing } from "../lit-html.js";
import { record } from "../lib/commands.js";
import { count, plural } from "../lib/format.js";
import { attempt, messageOf, unfinished, update } from "../lib/screen.js";
import { FAILED_PRECONDITION, PERMISSION_DENIED } from "../lib/tasks.js";

const CONCURRENCY = 4; // leaves some of the browser's six connections to the polls

/**
 * The button first lists the tasks, so that the user confirms exactly those. Besides its texts, an action has:
 *
 *   selects(status, request)  whether it applies to a task
 *   summary(status)           what it must remember of the task
 *   prepare(request, found)   returns the function that takes one task out of those that are left, and changes it
 */
export class BulkButton {
  found = null; // the tasks that match, while they are listed and until they are changed
  phase = ""; // "listing", "confirming" or "working"
  changed = 0;
  outcome = "";
  #stop = new AbortController();

  /** listing: returns a new Listing of the filter. command: the kvctl command. signal: aborts when the user leaves the view. */
  constructor(action, listing, command, reload, signal) {
    Object.assign(this, { action, listing, command, reload });
    signal.addEventListener("abort", () => this.#stop.abort());
  }

  view(noun) {
    const { verb, done, kind, back } = this.action.words;
    const stop = (label) =>
      html`<button @click=${() => (this.#stop.abort(), (this.phase = ""), update())}>${label}</button>`;
    const total = plural(this.found?.length ?? 0, `${kind} ${noun}`);
    if (this.phase === "listing") return html`<button disabled>Found ${total} …</button> ${stop(back)}`;
    if (this.phase === "working")
      return html`<button disabled>${done} ${count(this.changed)} …</button> ${stop("Stop")}`;
    if (this.phase === "confirming") {
      const label = `${verb} ${total}${this.action.extent(this.found)}`;
      return html`<button class="danger" @click=${() => this.#run(this.#change)}>${label}</button>
        ${stop(back)}`;
    }
    return html`${this.outcome ? html`<span class="note" role="status">${this.outcome}</span>` : nothing}
      <button title="${verb} the ${kind} ${noun}s that match the filters" @click=${() => this.#run(this.#list)}>
        ${verb} ${kind} …
      </button>`;
  }

  #run(work) {
    const { signal } = (this.#stop = new AbortController());
    return attempt(() =>
      work.call(this, signal).catch((error) => {
        if (signal === this.#stop.signal) this.phase = "";
        throw error;
      }),
    );
  }

  async #list(signal) {
    const { selects, summary, words } = this.action;
    const [listing, found] = [this.listing(), []];
    Object.assign(this, { found, phase: "listing", outcome: "" });
    await listing.fill(Infinity, Infinity, signal, () => {
      // Payloads and results are dropped, because 100,000 of them might not fit into memory.
      const selected = listing.tasks.splice(0).filter((status) => selects(status, listing.request));
      found.push(...selected.map(summary));
      update();
    });
    if (listing.refusal)
      throw new Error(`Nothing was ${words.done.toLowerCase()}, because the filters cannot be applied: ${listing.refusal}`);
    if (found.length) this.phase = "confirming";
    else Object.assign(this, { phase: "", outcome: `Nothing ${words.kind} matches.` });
  }

  async #change(signal) {
    Object.assign(this, { phase: "working", changed: 0 });
    const { doing, done } = this.action.words;
    const changeNext = await this.action.prepare(this.listing().request, this.found);
    const left = this.found;
    const refusals = [];
    let failure = null;
    const work = async () => {
      while (left.length && !failure && !signal.aborted) {
        try {
          await changeNext(left);
          this.changed += 1;
        } catch (error) {
          if ([FAILED_PRECONDITION, PERMISSION_DENIED].includes(error.code)) refusals.push(error.message);
          else failure = error;
        }
        if (this.changed % 50 === 0) update();
      }
    };
    unfinished.add(this);
    await Promise.all(Array.from({ length: CONCURRENCY }, work));
    unfinished.delete(this);
    Object.assign(this, { phase: "", outcome: `${done} ${count(this.changed)}.` });
    if (failure) throw new Error(`Stopped after ${doing} ${count(this.changed)}. ${messageOf(failure)}`);
    if (left.length) throw new Error(`Stopped after ${doing} ${count(this.changed)}; ${count(left.length)} are left.`);
    if (this.changed) record(this.command);
    await this.reload();
    if (refusals.length) throw new Error(`${count(refusals.length)} ${this.action.refused}: ${refusals[0]}`);
  }
}

// Cancels or deletes the tasks of a list. The member selects them, by the rules of kvctl (kvstore/operations/gateway/ui_bulk.py).

import { html, nothing } from "../lit-html.js";
import { isOutcomeUnknown, stream } from "../lib/api.js";
import { record } from "../lib/commands.js";
import { ask } from "../lib/dialog.js";
import { count, plural, shownText } from "../lib/format.js";
import { guards } from "../lib/navigation.js";
import { button } from "../lib/presses.js";
import { messageOf, update } from "../lib/screen.js";

const IDS_SHOWN = 1000;

export const CANCELLATION = { path: "cancel", verb: "Cancel", done: "Cancelled", kind: "unfinished" };
export const DELETION = { path: "delete", verb: "Delete", done: "Deleted", kind: "finished" };

/** Return {ids, refused, reasons, astray, warnings}. onProgress: called with {listed, changed}. */
export async function changeTasks({ path }, request, signal = undefined, onProgress = () => {}) {
  for await (const line of stream(`../ui/tasks/${path}`, request, signal)) {
    if (line.ids) return line;
    onProgress(line);
  }
  throw new Error("The member's response is incomplete.");
}

export class BulkAction {
  progress = null; // {listed, changed} while the member works
  isConfirmed = false;
  outcome = "";
  #stop = new AbortController();

  /** filters: a request of Tasks.List. command: the kvctl command. signal: aborts when the user leaves the list. */
  constructor(action, filters, command, reload, signal) {
    Object.assign(this, { action, filters, command, reload });
    const guard = () => (this.progress && this.isConfirmed ? "Tasks are being changed. Leaving stops that." : "");
    guards.add(guard);
    signal.addEventListener("abort", () => (guards.delete(guard), this.#stop.abort()));
  }

  view() {
    const { action, progress, outcome } = this;
    if (!progress) {
      return html`${outcome ? html`<span class="note" role="status">${outcome}</span>` : nothing}
      ${button(`${action.verb} ${action.kind} …`, () => this.#run())}`;
    }
    const text = this.isConfirmed ? `${action.done} ${count(progress.changed)}` : `Searched ${count(progress.listed)}`;
    return html`<span class="note">${text} …</span> <button @click=${() => this.#stop.abort()}>Stop</button>`;
  }

  async #run() {
    const { verb, done, kind } = this.action;
    Object.assign(this, { isConfirmed: false, outcome: "" });
    const plan = await this.#send({});
    if (!plan.ids.length && !plan.refused) return (this.outcome = `Nothing ${kind} matches.`);
    const total = plural(plan.ids.length, `${kind} task`);
    if (!(await ask(question(this.action, plan), plan.ids.length ? `${verb} ${total}` : ""))) return undefined;

    this.isConfirmed = true;
    const { ids, reasons, warnings } = await this.#send({ among: plan.ids });
    this.outcome = `${done} ${count(ids.length)}.`;
    if (ids.length) record(this.command);
    await this.reload();
    const left = plan.ids.length - ids.length;
    const why = reasons[0]?.join(": ") ?? "they have changed since they were listed";
    if (left) throw new Error(`${count(left)} could not be ${done.toLowerCase()}: ${why}`);
    if (warnings.length) throw new Error(`Warning: ${warnings.join("; ")}`);
    return undefined;
  }

  async #send(request) {
    const { signal } = (this.#stop = new AbortController());
    const show = (progress) => ((this.progress = progress), update());
    show({ listed: 0, changed: 0 });
    try {
      return await changeTasks(this.action, { filters: this.filters, ...request }, signal, show);
    } catch (error) {
      if (!this.isConfirmed) throw error;
      const sofar = `${this.action.done} at least ${plural(this.progress.changed, "task")}, and then stopped.`;
      const advice = isOutcomeUnknown(error) ? " It is safe to repeat." : "";
      throw new Error(signal.aborted ? sofar : `${sofar} ${messageOf(error)}${advice}`);
    } finally {
      show(null);
    }
  }
}

function question(action, { ids, refused, reasons, astray }) {
  const rest = (total, shown) => (total > shown ? html`<p class="note">and ${count(total - shown)} more</p>` : nothing);
  const effect =
    action === DELETION
      ? "These tasks will be deleted with their results. The list includes descendants and the tasks of groups."
      : "These tasks will be cancelled. A workflow run cancels its children itself.";
  const selected = html`<p>${effect}</p>
    ${astray ? html`<p class="warning">This includes ${plural(astray, "astray run")} that could still be resumed.</p>` : nothing}
    <ul class="value selected">
      ${ids.slice(0, IDS_SHOWN).map((id) => html`<li>${shownText(id)}</li>`)}
    </ul>
    ${rest(ids.length, IDS_SHOWN)}`;
  const staying = html`<p>${plural(refused, "task matches but stays", "tasks match but stay")}:</p>
    <ul class="value refused">
      ${reasons.map(([id, reason]) => html`<li>${shownText(id)}: ${shownText(reason)}</li>`)}
    </ul>
    ${rest(refused, reasons.length)}`;
  return [ids.length ? selected : nothing, refused ? staying : nothing];
}

// The page of one task or workflow run.

import { html, nothing } from "../lit-html.js";
import { call, isOutcomeUnknown } from "../lib/api.js";
import { fromUtf8, toBase64, utf8 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, duration, plural, shown, shownText } from "../lib/format.js";
import { cancellationOf, operationsOf, readJournal } from "../lib/journal.js";
import { formatArguments } from "../lib/json.js";
import { guards } from "../lib/navigation.js";
import { mayChangeQueue } from "../lib/permissions.js";
import { button, confirmButton, pressed } from "../lib/presses.js";
import { groupOf } from "../lib/reserved.js";
import { address, restUntil, update } from "../lib/screen.js";
import { durationOf, isFinished, Listing, NOT_FOUND, queueOf, unless, valueOf } from "../lib/tasks.js";
import { perform, Unconfirmed } from "../lib/writes.js";
import { changeTasks, DELETION } from "./bulk-action.js";
import { block, headerList, preview } from "./content.js";
import { runTimeline } from "./run-timeline.js";
import {
  callOf,
  exactTime,
  headline,
  stateBadge,
  taskLink,
  taskTable,
  traceback,
  viewOf,
  waitsFor,
} from "./task-parts.js";
import { badge, empty, loading, readOnly } from "./widgets.js";

const PAGE = 50;

let draft = null; // {signal, value}: what was typed into the form for a signal. A reload or a new login keeps it.

guards.add(() => (draft?.signal || draft?.value ? "Your signal has not been sent." : ""));

const fact = (name, content) =>
  content && content !== nothing ? [html`<dt>${name}</dt>`, html`<dd>${content}</dd>`] : nothing;
const section = (name, content) => (content ? [html`<h3>${name}</h3>`, content] : nothing);

function holderLinks({ ids, total }) {
  const parts = ids.map((id) => taskLink(utf8(id)));
  if (total > ids.length) parts.push(plural(total - ids.length, "other task"));
  return parts.map((part, at) => [at ? ", " : "", part]);
}

export class TaskPage {
  status = undefined; // null: there is no such task
  reason = ""; // why there is none
  queue = undefined;
  children = null;
  holders = null; // of the key for which the task waits
  cancellation = null; // the journal's entry, while the run has been asked to stop and has not finished
  journal = [];
  rows = [];
  limit = PAGE;

  /** id: as bytes. */
  constructor(id, signal) {
    this.id = id;
    this.signal = signal;
    const { hash } = location;
    signal.addEventListener("abort", () => location.hash !== hash && (draft = null));
    record(kvctl(["task", "show"], id));
  }

  read = async () => {
    const [id, { signal }] = [fromUtf8(this.id), this];
    const missing = (error) => unless([NOT_FOUND], { status: null, reason: error.message })(error);
    const { status, reason } = await call("tasks/get", { id }, signal).catch(missing);
    if (status?.state === "WAITING") {
      [this.queue] = (await call("tasks/queues", { names: [status.task.queue] }, signal)).queues ?? [];
    }
    if (!status?.waits_for_key) this.holders = null;
    else if (Date.now() >= (this.holders?.dueAt ?? 0)) await this.readHolders(status.task.id);
    const journal = status?.task.is_workflow ? await readJournal(id, this.journal, signal) : [];
    if (journal !== this.journal) this.rows = operationsOf(journal);
    const hasChildren = this.rows.some(({ kind }) => kind === "CHILD");
    // Without the index, each poll would scan all tasks for the children. The timeline links to them anyway.
    if (!hasChildren) this.children = null;
    else if (!this.children?.refusal) this.children = await new Listing({ parent: id }).fill(PAGE, 1, signal);
    const cancellation = status && !isFinished(status) ? cancellationOf(journal) : null;
    Object.assign(this, { status, reason, journal, cancellation });
  };

  async readHolders(id) {
    const began = Date.now();
    const { status } = await call("tasks/get", { id, is_exact: true, with_key_holders: true }, this.signal);
    const { key_holders: ids = [], key_holder_count: total = 0 } = status;
    this.holders = { ids, total, dueAt: restUntil(began) };
  }

  view() {
    const { id, status, rows, limit } = this;
    if (status === undefined) return loading();
    if (status === null) return empty(html`Cannot show ${shown(id)}: ${this.reason}`);
    const { task, error, result } = status;
    const children = this.children?.refusal ? [] : (this.children?.tasks ?? []);
    const hasArguments = task.payload && groupOf(queueOf(task)) === null;
    const payload = valueOf(task.payload);
    const values = [
      section("Error", error && !status.is_suspended && traceback(error)),
      section("Arguments", hasArguments && (formatArguments(payload)?.length ?? Infinity) > PAGE && block(payload)),
      section("Result", result && block(valueOf(result))),
      section(
        "Headers",
        task.headers && headerList(task.headers.map(({ name, value = "" }) => [name, value].map(utf8))),
      ),
    ].filter((one) => one !== nothing);
    return html`
      <div class="bar">
        <h1>
          ${callOf(status)} ${stateBadge(status)} ${this.cancellation ? badge("cancellation pending", "warn") : nothing}
        </h1>
        ${this.buttons()}
      </div>
      <section class="panel">${this.facts()} ${task.is_workflow ? this.signalForm() : values}</section>
      ${task.is_workflow ? runTimeline(status, rows, children, limit, () => (this.limit *= 2)) : nothing}
      ${
        children.length
          ? html`<div class="bar section">
                <h1>Children</h1>
                <a href=${address("tasks", { parent: id })}>${this.children.more ? "List all" : "Filter"} children</a>
              </div>
              ${taskTable(children)}`
          : nothing
      }
      ${task.is_workflow && values.length ? html`<section class="panel section values">${values}</section>` : nothing}
    `;
  }

  facts() {
    const { id, status, queue } = this;
    const { task, state, attempt: attempts = 0, progress, error } = status;
    const [group, took] = [groupOf(queueOf(task)), durationOf(status)];
    const isRetrying = status.is_suspended && progress?.includes("retry of ");
    const failure = isRetrying ? this.rows.findLast(({ last }) => last.kind === "RETRY")?.last.error : error;
    const inQueue = html`<a href=${address("tasks", { queue: queueOf(task) })}>${shown(group ?? queueOf(task))}</a>`;
    const withKey = address("tasks", { queue: queueOf(task), key: utf8(task.key ?? "") });
    return html`<div class="pair">
      <dl class="facts">
        ${fact("Waits for", waitsFor(status, queue))}
        ${fact("Asked to stop", this.cancellation && exactTime(this.cancellation.time))}
        ${fact("Error", task.is_workflow && failure && html`<span class="bad">${headline(failure, Infinity)}</span>`)}
        ${fact("Status", status.status && preview("", valueOf(status.status)))}
        ${fact("Progress", state === "RUNNING" && progress && shownText(progress))}
        ${fact("ID", html`<span class="mono">${shown(id)}</span>`)}
        ${fact(group === null ? "Queue" : "Consumer group", inQueue)}
        ${fact("Key", task.key && html`<a href=${withKey}>${shownText(task.key)}</a>`)}
        ${fact("Key held by", this.holders?.total && holderLinks(this.holders))}
        ${fact("Parent", task.parent && taskLink(utf8(task.parent.id), "runs"))}
        ${fact("Attempts", !task.is_workflow && `${count(attempts)} of ${count((task.retries ?? 3) + 1)}`)}
        ${fact("Compensated", status.has_compensated && "yes; resuming the run does not undo that")}
        ${fact("Unread signals", status.unread_signals && count(status.unread_signals))}
      </dl>
      <dl class="facts">
        ${fact("Submitted", exactTime(status.submitted_ms))} ${fact("Started", exactTime(status.started_ms))}
        ${fact("Finished", isFinished(status) && exactTime(status.time_ms))}
        ${fact("Duration", took !== null && `${duration(took)}${isFinished(status) ? "" : " so far"}`)}
      </dl>
    </div>`;
  }

  buttons() {
    const { id, status } = this;
    const { task, state } = status;
    const noun = task.is_workflow ? "run" : "task";
    const shown = { id: task.id, is_exact: true }; // another queue may have a task with the same ID
    const act = (action) => () => perform(`tasks/${action}`, shown, kvctl(["task", action], id), this.read);
    const back = address(viewOf(task), { queue: queueOf(task) });
    const backLink = html`<a class="button" href=${back}>Back</a>`;
    if (!mayChangeQueue(queueOf(task))) return [readOnly(`this ${noun}`), backLink];

    const confirmed = (label, confirmation, work) => {
      const question = html`${label} ${callOf(status)}, which has the ID
        <span class="mono">${shownText(task.id)}</span>?`;
      return confirmButton(label, question, confirmation, work);
    };
    const resume = () =>
      perform("tasks/retry", { ...shown, confirmed: true }, kvctl(["task", "retry", "--yes"], id), this.read);
    const retry = status.has_compensated
      ? confirmed("Resume", "Resume without undoing the compensation", resume)
      : button(task.is_workflow ? "Resume" : "Retry", act("retry"), "primary");
    const parts = task.waits_for ? "result and its group" : "result";
    const what = task.is_workflow ? "run with its journal and its descendants" : `task with its ${parts}`;
    return [
      ["FAILED", "CANCELLED"].includes(state) ? retry : nothing,
      status.is_astray || !(isFinished(status) || this.cancellation)
        ? confirmed(`Cancel ${noun}`, `Cancel this ${noun}`, act("cancel"))
        : nothing,
      isFinished(status) ? confirmed("Delete", `Delete this ${what}`, () => this.remove(status, back)) : nothing,
      backLink,
    ];
  }

  async remove({ task, state }, back) {
    const { status } = await call("tasks/get", { id: task.id, is_exact: true });
    if (status.state !== state) throw new Error("Not deleted. The task's state has changed.");
    const { warnings } = await changeTasks(DELETION, { id: task.id }).catch((error) => {
      throw isOutcomeUnknown(error) ? new Unconfirmed(error) : error;
    });
    record(kvctl(["task", "delete"], this.id));
    if (warnings.length) throw new Error(`Deleted, but ${warnings.join("; ")}`);
    if (!this.signal.aborted) location.hash = back;
  }

  signalForm() {
    if (!mayChangeQueue(queueOf(this.status.task))) return nothing;
    const { state, progress = "", is_suspended: isSuspended } = this.status;
    if (["DONE", "CANCELLED"].includes(state) && !draft) return nothing;
    const [, awaited = ""] = (isSuspended && /(?:^|; )signal (.*?)(?:; |$)/.exec(progress)) || [];
    const onInput = ({ target }) => ((draft = { ...draft, [target.name]: target.value }), update());
    return html`<details .open=${Boolean(draft)}>
      <summary>Send a signal</summary>
      <form class="inline signal" autocomplete="off" @input=${onInput} @submit=${pressed((form) => this.send(form))}>
        <input name="signal" aria-label="Signal name" placeholder="Name" required .value=${draft?.signal ?? awaited} />
        <input
          name="value"
          class="grow"
          aria-label="Signal value"
          placeholder='Value as JSON, such as {"paid": true}'
          .value=${draft?.value ?? ""}
        />
        <button class="primary">Send signal</button>
      </form>
    </details>`;
  }

  /** The value is sent as it was typed, so that large numbers keep their digits. */
  async send(form) {
    const { signal: name, value } = Object.fromEntries(new FormData(form));
    const data = utf8(value.trim());
    try {
      JSON.parse(data || "null");
    } catch {
      throw new Error('The value of a signal must be JSON, such as 7, "text" or {"paid": true}.');
    }
    const signal = { id: this.status.task.id, is_exact: true, name, data: toBase64(data) };
    const request = { success: [{ request_signal: signal }] };
    const command = kvctl(["task", "signal"], this.id, utf8(name), ...(data ? [data] : []));
    const sent = draft;
    await perform("keys/txn", request, command, () => {
      if (draft === sent) [draft, form.parentNode.open] = [null, false]; // what was typed meanwhile stays
      return this.read();
    });
  }
}

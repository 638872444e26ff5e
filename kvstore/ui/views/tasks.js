// The Tasks view: the task queues, their tasks, and the details of one task.

import { html, nothing } from "../lit-html.js";
import { call } from "../lib/api.js";
import { beginning, fromBase64, fromUtf8, utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { count, keyName, lastLine, moment, relativeTime, shown, shownText } from "../lib/format.js";
import { groupOf } from "../lib/reserved.js";
import { address, every } from "../lib/screen.js";
import { perform } from "../lib/writes.js";
import { block, preview } from "../components/content.js";
import { countLink, listTasks, matchesTask, pauseButton, retryAllButton } from "../components/queues.js";
import {
  badge,
  confirmButton,
  empty,
  loading,
  matches,
  searchField,
  showMore,
  table,
  tabs,
} from "../components/widgets.js";

const POLL_MS = 2000;
const PAGE = 50;
const DETAIL_BYTES = 100;
const STATES = {
  WAITING: ["waiting", ""],
  DELAYED: ["delayed", "warn"],
  BLOCKED: ["blocked", "warn"],
  RUNNING: ["running", "active"],
  DONE: ["completed", "good"],
  FAILED: ["dead-lettered", "bad"],
  CANCELLED: ["cancelled", ""],
};
const QUEUE_COLUMNS = {
  Queue: "name wide",
  Waiting: "number",
  Delayed: "number",
  Running: "number",
  "Dead letters": "number",
  Workers: "number",
  "": "actions",
};
const MESSAGE_COLUMNS = { Message: "name", "Consumer group": "", State: "fit", Details: "", ID: "mono faint" };
const TASK_COLUMNS = { Task: "name", Queue: "", State: "fit", Details: "", ID: "mono faint" };
const ENTRY_COLUMNS = { "#": "number", Time: "fit", Kind: "fit", Name: "name", Duration: "number", Details: "wide" };

export const title = "Tasks";

const opened = {}; // the URL parameters, as bytes: {queue, state, id}
const found = { queues: null, tasks: [], more: false, one: null, journal: [] };
let limit = PAGE;

export async function open(query, signal) {
  for (const name of ["queue", "state", "id"]) opened[name] = query[name] ?? "";
  Object.assign(found, { queues: null, tasks: [], more: false, one: null, journal: [] });
  limit = PAGE;
  recordCommand();
  await every(POLL_MS, signal, () => read(signal));
}

function recordCommand() {
  const { id, queue, state } = opened;
  if (id) record(kvctl(["task", "show"], id));
  else if (state || queue) {
    const byState = state ? ["--state", quoted(state.toLowerCase())] : [];
    record(kvctl(["task", "list", ...(queue ? ["--queue", quoted(queue)] : []), ...byState]));
  } else record(kvctl(["task", "queue", "-w", "table"]));
}

/** The queues of consumer groups belong to the Topics view. They are listed here only when one is selected. */
async function read(signal) {
  if (opened.id) {
    found.one = (await call("tasks/get", { id: fromUtf8(opened.id) }, signal)).status;
    if (found.one.task.is_workflow) found.journal = await readJournal(found.one.task.id, found.journal, signal);
    return;
  }
  const request = { queue: fromUtf8(opened.queue), state: opened.state || 0 };
  const [{ queues = [] }, page] = await Promise.all([
    call("tasks/queues", {}, signal),
    listTasks(
      request,
      limit,
      signal,
      (one) => (opened.queue || groupOf(queueOf(one.task)) === null) && matchesTask(one),
    ),
  ]);
  Object.assign(found, page, { queues: queues.filter(({ name }) => groupOf(name) === null) });
}

/** Return a run's journal. The `known` entries are read again only if the run was replaced or has continued as new. */
async function readJournal(id, known, signal) {
  const journal = [...known];
  for (;;) {
    const request = { id, after: journal.at(-1)?.number };
    const { entries = [], more, serial, offset_ms: offset = 0 } = await call("tasks/journal", request, signal);
    const isNew = serial !== known[0]?.serial || entries.some(({ kind }) => kind === "CONTINUED");
    if (known.length && isNew) return readJournal(id, [], signal);
    journal.push(...entries.map((entry) => ({ ...entry, serial, time: entry.time_ms - offset })));
    if (more) continue;
    // A run that has continued as new deletes its obsolete entries only in its next attempt.
    const obsolete = new Set(journal.findLast(({ kind }) => kind === "CONTINUED")?.numbers);
    return journal.filter(({ number }) => !obsolete.has(number));
  }
}

const taskLink = (id) => html`<a class="mono" href=${address("tasks", { id })}>${shown(id)}</a>`;

const queueOf = (task) => utf8(task.queue ?? "default");

/** A consumer group's task has no name, so it is named after the key of its message. */
function nameOf(task) {
  if (groupOf(queueOf(task)) !== null) return html`<span class="mono">${keyName(fromBase64(task.payload))}</span>`;
  return task.name ? shownText(task.name) : html`<i>unnamed</i>`;
}

export function view() {
  if (opened.id) return found.one ? details(found.one) : loading();
  if (found.queues === null) return loading();
  const group = groupOf(opened.queue);
  const search = searchField("Search by name, ID or error", read);
  if (group !== null) return taskList(html`Messages of consumer group <bdi>${shown(group)}</bdi>`, search);
  const queues = found.queues.filter(
    ({ name }) => matches(name) || found.tasks.some(({ task }) => task.queue === name),
  );
  return html`
    <div class="bar">
      <h1>Queues</h1>
      ${search}
    </div>
    ${
      found.queues.length
        ? [
            queues.length ? table(QUEUE_COLUMNS, queues.map(queueCells)) : nothing,
            taskList(opened.queue ? html`Tasks in <bdi>${shown(opened.queue)}</bdi>` : "Tasks"),
          ]
        : empty(html`No task queues. Submitting a task creates its queue: <code>kvctl task submit</code>.`)
    }
  `;
}

function queueCells({ name, paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0, concurrency, rate }) {
  const queue = utf8(name);
  const link = (number, state, tone) => countLink(number, address("tasks", { queue, state }), tone);
  return [
    html`<a href=${address("tasks", { queue })}><bdi>${shown(queue)}</bdi></a>
      ${paused ? badge("paused", "warn") : nothing}
      ${concurrency ? html`<small>concurrency ${count(concurrency)}</small>` : nothing}
      ${rate ? html`<small>rate limit ${rate}/s</small>` : nothing}`,
    link(waiting, "WAITING"),
    link(delayed, "DELAYED"),
    link(running, "RUNNING"),
    link(dead, "FAILED", "bad"),
    count(workers),
    html`${Number(dead) ? retryAllButton(name, read) : nothing} ${pauseButton(name, paused, read)}`,
  ];
}

function taskList(heading, search = nothing) {
  const { queue, state } = opened;
  const { tasks, more } = found;
  const columns = groupOf(queue) === null ? TASK_COLUMNS : MESSAGE_COLUMNS;
  const filter = (one) => [STATES[one]?.[0] ?? "all", address("tasks", { queue, state: one }), one === state];
  return html`
    <div class="bar section">
      <h1>${heading}</h1>
      ${search} ${tabs("State", ["", ...Object.keys(STATES)].map(filter))}
    </div>
    ${tasks.length ? table(columns, tasks.map(taskCells)) : nothing}
    ${more ? showMore(() => ((limit += PAGE), read())) : tasks.length === 0 ? empty("No matching tasks.") : nothing}
  `;
}

function taskCells({ task, state, progress, error, time_ms: time }) {
  const id = utf8(task.id);
  const detail = lastLine(utf8((state === "RUNNING" ? progress : (task.is_workflow && progress) || error) ?? ""));
  return [
    html`<a data-row href=${address("tasks", { id })}>${nameOf(task)}</a>`,
    shown(groupOf(queueOf(task)) ?? queueOf(task)),
    badge(...STATES[state]),
    detail ? shown(beginning(detail, DETAIL_BYTES)) : when(state, time),
    shown(id),
  ];
}

function when(state, time) {
  if (!Number(time ?? 0)) return nothing;
  return html`<span class="note">${state === "DELAYED" ? "due " : ""}${relativeTime(Number(time))}</span>`;
}

function details(one) {
  const { task, state, attempt = 0, progress, error, result, status, time_ms: time } = one;
  const id = utf8(task.id);
  const queue = queueOf(task);
  const group = groupOf(queue);
  const act = (action) => () => perform(`tasks/${action}`, { id: task.id }, kvctl(["task", action], id), read);
  const leave = () => (location.hash = address("tasks", { queue }));
  const dismiss = () => perform("tasks/cancel", { id: task.id, dismiss: true }, kvctl(["task", "dismiss"], id), leave);
  const fact = (name, content) => (content ? [html`<dt>${name}</dt>`, html`<dd>${content}</dd>`] : nothing);
  const retry = one.has_compensated
    ? confirmButton(`resume ${id}`, "Resume", "Resume without undoing the compensation", act("retry"))
    : html`<button class="primary" @click=${act("retry")}>${task.is_workflow ? "Resume" : "Retry"}</button>`;
  const section = (name, bytes) =>
    bytes
      ? html`<h3>${name}</h3>
          ${block(bytes)}`
      : nothing;
  return html`
    <div class="bar">
      <h1>${nameOf(task)}</h1>
      ${["FAILED", "CANCELLED"].includes(state) ? retry : nothing}
      ${["DONE", "FAILED", "CANCELLED"].includes(state) ? nothing : html`<button @click=${act("cancel")}>Cancel task</button>`}
      ${state === "FAILED" ? confirmButton(id, "Dismiss", "Delete this dead letter", dismiss) : nothing}
      <a class="button" href=${address("tasks", { queue })}>Back</a>
    </div>
    <section class="panel">
      <dl class="facts">
        <dt>State</dt>
        <dd>${badge(...STATES[state])} ${when(state, time)}</dd>
        <dt>ID</dt>
        <dd class="mono">${shown(id)}</dd>
        <dt>${group === null ? "Queue" : "Consumer group"}</dt>
        <dd>${shown(group ?? queue)}</dd>
        ${fact("Parent", task.parent && taskLink(utf8(task.parent.id)))}
        ${fact("Attempts", !task.is_workflow && `${count(attempt)} of ${count((task.retries ?? 3) + 1)}`)}
        ${fact(task.is_workflow && state === "DELAYED" ? "Waits for" : "Progress", progress && shownText(progress))}
        ${fact("Compensated", one.has_compensated && "yes; resuming the run does not undo that")}
        ${fact("Unread signals", one.unread_signals && count(one.unread_signals))}
      </dl>
      ${section("Status", fromBase64(status))}
      ${section("Error", utf8(error ?? ""))}
      ${group === null ? section("Arguments", fromBase64(task.payload)) : nothing}
      ${section("Result", fromBase64(result))}
    </section>
    ${found.journal.length ? timeline() : nothing}
  `;
}

/** Only the newest matching entries are drawn, because a journal may have tens of thousands. */
function timeline() {
  const entries = found.journal.filter(({ kind, name, error }) => matches(kind, name, error));
  return html`
    <div class="bar section">
      <h1>Timeline</h1>
      ${searchField("Search by kind, name or error")}
    </div>
    ${entries.length > limit ? showMore(() => (limit *= 2)) : nothing}
    ${entries.length ? table(ENTRY_COLUMNS, entries.slice(-limit).map(entryCells)) : empty()}
  `;
}

function entryCells({ number, time, kind, key, name, data, error, state, user, wait_ms: wait, took_ms: took = 0 }) {
  const child = kind.startsWith("CHILD") && found.journal.find((one) => one.kind === "CHILD" && one.key === key);
  const notes = [
    child && taskLink(fromBase64(child.data)),
    state && badge(...STATES[state]),
    error && html`<span class="bad">${preview("", lastLine(utf8(error)))}</span>`,
    data && !error && kind !== "CHILD" && preview("", fromBase64(data)),
    wait && `until ${moment(time + Number(wait))}`,
    user && html`by <bdi>${shownText(user)}</bdi>`,
  ];
  const duration = ["STEP", "RETRY"].includes(kind) ? `${count(took)} ms` : nothing;
  const details = notes.filter(Boolean).map((note) => html`${note} `);
  return [number, moment(time), badge(kind.toLowerCase()), shownText(name ?? child?.name ?? ""), duration, details];
}

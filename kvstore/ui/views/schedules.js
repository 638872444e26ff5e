// The Schedules view: recurring tasks, with their next and last runs.

import { html } from "../lit-html.js";
import { call, callPages } from "../lib/api.js";
import { utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { count, interval, shownText } from "../lib/format.js";
import { mayChangeQueue } from "../lib/permissions.js";
import { button, confirmButton } from "../lib/presses.js";
import { address, every } from "../lib/screen.js";
import { FAILED_PRECONDITION } from "../lib/tasks.js";
import { perform } from "../lib/writes.js";
import { exactTime } from "../components/task-parts.js";
import { badge, empty, loading, matches, readOnly, searchField, table } from "../components/widgets.js";

const POLL_MS = 3000;
const PAUSE_TRIES = 5;
const COLUMNS = {
  Schedule: "name",
  When: "",
  Task: "",
  Queue: "",
  "Next run": "",
  "Last submitted": "",
  Skipped: "number",
  "": "actions",
};

export const title = "Schedules";

let schedules = null;

export async function open(_, signal) {
  schedules = null;
  record(kvctl(["task", "schedule", "-w", "table"]));
  await every(POLL_MS, signal, () => read(signal));
}

async function read(signal) {
  schedules = await callPages("tasks/schedules", "schedules", signal);
}

export function view() {
  if (schedules === null) return loading();
  const listed = schedules.filter(({ name, task }) => matches(name, task?.name, task?.queue));
  return html`<div class="bar">
      <h1>Schedules</h1>
      ${searchField("Search by name, task or queue")}
    </div>
    ${
      listed.length
        ? table(COLUMNS, listed.map(cells))
        : empty(html`No schedules. Create a recurring task with <code>kvctl task schedule</code>.`)
    }`;
}

function cells(schedule) {
  const { name, cron, every_ms: period, time_zone: zone, task = {}, paused, next_ms: next, ...runs } = schedule;
  const queue = task.queue ?? "default";
  return [
    shownText(name),
    cron ? html`<code>${shownText(cron)}</code> <small>${zone || "UTC"}</small>` : `every ${interval(Number(period))}`,
    shownText(task.name ?? ""),
    html`<a href=${address("tasks", { queue: utf8(queue) })}>${shownText(queue)}</a>`,
    paused ? badge("paused", "warn") : next ? exactTime(next) : "never",
    runs.last_id ? lastRun(runs.last_id) : "–",
    html`<span title="Runs skipped because the previous task had not finished">${count(runs.skipped ?? 0)}</span>`,
    mayChangeQueue(utf8(queue)) ? buttons(schedule) : readOnly("it"),
  ];
}

function buttons(schedule) {
  const name = schedule.qualified_name ?? schedule.name;
  const remove = () =>
    perform("tasks/schedule/delete", { name }, kvctl(["task", "schedule", "--delete"], utf8(name)), read);
  const question = html`Delete the schedule <b><bdi>${shownText(schedule.name)}</bdi></b
    >?`;
  return html`${button(schedule.paused ? "Resume" : "Pause", () => setPaused(schedule, !schedule.paused))}
  ${confirmButton("Delete", question, "Delete this schedule", remove)}`;
}

/** The request replaces the schedule, so it is a compare-and-swap. Each run changes the timer, so that is read anew. */
async function setPaused(shown, paused, tries = PAUSE_TRIES) {
  const { schedules: found = [] } = await call("tasks/schedules", { name: shown.name });
  const schedule = found.find(({ task }) => task?.queue === shown.task?.queue);
  if (!schedule) throw new Error("The schedule has been deleted or moved to another queue.");
  const queue = shown.qualified_name ? [quoted(utf8(`--queue=${shown.task.queue}`))] : [];
  const command = kvctl(["task", "schedule", paused ? "--pause" : "--resume", ...queue], utf8(shown.name));
  try {
    await perform("tasks/schedule", { schedule: { ...schedule, paused }, if_timer: schedule.timer }, command, read);
  } catch (error) {
    if (error.code !== FAILED_PRECONDITION || tries === 1) throw error;
    await setPaused(shown, paused, tries - 1);
  }
}

/** The ID of a scheduled task ends with "@" and the time for which it was scheduled. */
function lastRun(id) {
  const at = Date.parse(id.slice(id.lastIndexOf("@") + 1));
  return html`<a data-row href=${address("tasks", { id: utf8(id) })}>${at ? exactTime(at) : shownText(id)}</a>`;
}

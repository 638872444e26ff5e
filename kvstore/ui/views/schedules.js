// The Schedules view: recurring tasks, with their next and last runs.

import { html, nothing } from "../lit-html.js";
import { callPages } from "../lib/api.js";
import { utf8 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, interval, shownText } from "../lib/format.js";
import { mayChangeQueue } from "../lib/permissions.js";
import { address, every } from "../lib/screen.js";
import { perform } from "../lib/writes.js";
import { exactTime } from "../components/task-parts.js";
import { badge, confirmButton, empty, loading, matches, searchField, table } from "../components/widgets.js";

const POLL_MS = 3000;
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

function cells({ name, cron, every_ms: period, time_zone: zone, task = {}, paused, next_ms: next, ...runs }) {
  const queue = task.queue ?? "default";
  const unique = runs.qualified_name ?? name;
  const command = kvctl(["task", "schedule", "--delete"], utf8(unique));
  const remove = () => perform("tasks/schedule/delete", { name: unique }, command, read);
  return [
    shownText(name),
    cron ? html`<code>${shownText(cron)}</code> <small>${zone || "UTC"}</small>` : `every ${interval(Number(period))}`,
    shownText(task.name ?? ""),
    html`<a href=${address("tasks", { queue: utf8(queue) })}>${shownText(queue)}</a>`,
    paused ? badge("paused", "warn") : next ? exactTime(next) : "never",
    runs.last_id ? lastRun(runs.last_id) : "–",
    html`<span title="Runs skipped because the previous task had not finished">${count(runs.skipped ?? 0)}</span>`,
    mayChangeQueue(utf8(queue)) ? confirmButton(unique, "Delete", "Delete this schedule", remove) : nothing,
  ];
}

/** The ID of a scheduled task ends with "@" and the time for which it was scheduled. */
function lastRun(id) {
  const at = Date.parse(id.slice(id.lastIndexOf("@") + 1));
  return html`<a data-row href=${address("tasks", { id: utf8(id) })}>${at ? exactTime(at) : shownText(id)}</a>`;
}

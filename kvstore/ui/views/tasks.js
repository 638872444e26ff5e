// The Tasks view: the task queues, their tasks, and the page of one task.

import { html, nothing } from "../lit-html.js";
import { utf8 } from "../lib/bytes.js";
import { count, shown, size } from "../lib/format.js";
import { groupOf } from "../lib/reserved.js";
import { address, every } from "../lib/screen.js";
import { countLink, pauseButton, retryAllButton } from "../components/queues.js";
import { TaskList } from "../components/task-list.js";
import { TaskPage } from "../components/task-page.js";
import { badge, empty, table } from "../components/widgets.js";

const POLL_MS = 2000;
const COLUMNS = {
  Queue: "name wide",
  Waiting: "number",
  "Delayed or suspended": "number",
  Running: "number",
  "Dead letters": "number",
  Workers: "number",
  Stored: "number",
  "": "actions",
};

export const title = "Tasks";

let page = null;

export async function open(query, signal) {
  page = query.id ? new TaskPage(query.id, signal) : new TaskList("tasks", query, signal);
  await every(POLL_MS, signal, page.read);
}

/** The queues of consumer groups belong to the Topics view. A search hides the queues, so that its results are in sight. */
export function view() {
  if (!(page instanceof TaskList) || page.group !== null) return page?.view();
  const { queue, state, ...others } = page.filters;
  const queues = page.queues.filter(({ name }) => groupOf(name) === null && (!queue || name === queue));
  const none = empty(html`No task queues. Submitting a task creates its queue: <code>kvctl task submit</code>.`);
  const overview = html`
    <h1>Queues</h1>
    <div class="queues">
      ${queues.length ? table(COLUMNS, queues.map(cells)) : page.listing?.tasks.length === 0 ? none : nothing}
    </div>
  `;
  return html`${Object.values(others).some(Boolean) ? nothing : overview} ${page.view()}`;
}

function cells({ name, paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0, ...others }) {
  const { concurrency, key_concurrency: perKey, rate, stored_bytes: stored } = others;
  const queue = utf8(name);
  const link = (number, state, tone) => countLink(number, address("tasks", { queue, state }), tone);
  return [
    html`<a href=${address("tasks", { queue })}><bdi>${shown(queue)}</bdi></a>
      ${paused ? badge("paused", "warn") : nothing}
      ${Number(waiting) && !workers ? badge("no workers", "bad") : nothing}
      ${concurrency ? html`<small>concurrency ${count(concurrency)}</small>` : nothing}
      ${perKey ? html`<small>${count(perKey)} per key</small>` : nothing}
      ${rate ? html`<small>rate limit ${rate}/s</small>` : nothing}`,
    link(waiting, "WAITING"),
    link(delayed, "DELAYED"),
    link(running, "RUNNING"),
    link(dead, "FAILED", "bad"),
    count(workers),
    stored ? size(stored) : "–",
    html`${Number(dead) ? retryAllButton(name, page.reload) : nothing} ${pauseButton(name, paused, page.reload)}`,
  ];
}

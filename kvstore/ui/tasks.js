// Task queues: what waits, runs and is dead; and one task with all that is known of it.

import { html, nothing } from "./lit-html.js";
import { call } from "./api.js";
import { beginning, fromBase64, fromUtf8, utf8 } from "./bytes.js";
import { kvctl, quoted, tell } from "./commands.js";
import { address, attempt, every, update } from "./screen.js";
import { ago, count, lastLine, moment, shown, size } from "./format.js";

const MILLISECONDS = 2000;
const PAGE = 50;
const SHOWN = 4096; // bytes of arguments and results
const STATES = ["WAITING", "DELAYED", "BLOCKED", "RUNNING", "DONE", "FAILED", "CANCELLED"];
const ENDED = ["DONE", "FAILED", "CANCELLED"];

export const title = "Tasks";

const opened = {}; // the parameters: {queue, state, id}, as bytes
const found = { queues: null, tasks: [], more: false, one: null };
let most = PAGE;

export async function open(query, signal) {
  for (const name of ["queue", "state", "id"]) opened[name] = query[name] ?? "";
  Object.assign(found, { tasks: [], more: false, one: null });
  most = PAGE;
  tellCommand();
  await every(MILLISECONDS, signal, () => read(signal));
}

function tellCommand() {
  const { id, queue, state } = opened;
  if (id) tell(kvctl(["task", "show"], id));
  else if (state || queue) {
    const words = [...(queue ? ["--queue", quoted(queue)] : []), ...(state ? ["--state", state.toLowerCase()] : [])];
    tell(kvctl(["task", "list", ...words]));
  } else tell(kvctl(["task", "queue", "-w", "table"]));
}

async function read(signal) {
  if (opened.id) {
    found.one = (await call("tasks/get", { id: fromUtf8(opened.id) }, signal)).status;
    return;
  }
  const request = { queue: fromUtf8(opened.queue), state: opened.state || 0, limit: most };
  const [{ queues = [] }, { tasks = [], more = false }] = await Promise.all([
    call("tasks/queues", {}, signal),
    call("tasks/list", request, signal),
  ]);
  Object.assign(found, { queues, tasks, more });
}

/** Change something, and look at once what came of it. */
function change(path, request, command) {
  return attempt(async () => {
    tell(command);
    await call(path, request);
    await read();
  });
}

export function page() {
  if (opened.id) return one();
  if (found.queues === null) return html`<p class="note">Reading …</p>`;
  if (!found.queues.length) {
    return html`<p class="note">
      There are no task queues. The first task makes one: <code>kvctl task submit</code>.
    </p>`;
  }
  return html`
    <table class="cards">
      <thead>
        <tr>
          <th>Queue</th>
          <th>Waiting</th>
          <th>Delayed</th>
          <th>Running</th>
          <th>Dead</th>
          <th>Workers</th>
          <th></th>
        </tr>
      </thead>
      <tbody>
        ${found.queues.map(queueRow)}
      </tbody>
    </table>
    ${tasks()}
  `;
}

function queueRow({ name, paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0, concurrency, rate }) {
  const queue = utf8(name);
  const link = (number, state) =>
    html`<a href=${address("tasks", { queue, state })} class=${state === "FAILED" && Number(number) ? "removed" : ""}
      >${count(number)}</a
    >`;
  const flag = paused ? "--resume" : "--pause";
  return html`<tr>
    <th data-label="Queue">
      <a href=${address("tasks", { queue })}><bdi>${shown(queue)}</bdi></a>
      ${concurrency ? html`<small>${count(concurrency)} at once</small>` : nothing}
      ${rate ? html`<small>${rate}/s</small>` : nothing}
    </th>
    <td data-label="Waiting">${link(waiting, "WAITING")}</td>
    <td data-label="Delayed">${link(delayed, "DELAYED")}</td>
    <td data-label="Running">${link(running, "RUNNING")}</td>
    <td data-label="Dead">${link(dead, "FAILED")}</td>
    <td data-label="Workers">${count(workers)}</td>
    <td>
      <button @click=${() => change("tasks/queue", { name, paused: !paused }, kvctl(["task", "queue", flag], queue))}>
        ${paused ? "Resume" : "Pause"}
      </button>
    </td>
  </tr>`;
}

function tasks() {
  const { queue, state } = opened;
  return html`
    <div class="bar filters">
      <h2>${queue ? html`Tasks of <bdi>${shown(queue)}</bdi>` : "All tasks"}</h2>
      ${["", ...STATES].map(
        (one) =>
          html`<a
            class="button"
            aria-current=${one === state ? "true" : nothing}
            href=${address("tasks", { queue, state: one })}
          >
            ${one.toLowerCase() || "all"}
          </a>`,
      )}
    </div>
    ${
      found.tasks.length
        ? html`<ul class="rows">
            ${found.tasks.map(taskRow)}
          </ul>`
        : html`<p class="note">There are none.</p>`
    }
    ${found.more ? html`<button @click=${showMore}>Show more</button>` : nothing}
  `;
}

function showMore() {
  most += PAGE;
  attempt(() => read());
}

function taskRow({ task, state, progress, error }) {
  const id = utf8(task.id);
  return html`<li>
    <a data-row href=${address("tasks", { id })}>
      <span><b>${shown(utf8(task.name ?? ""))}</b> <small>${shown(id)}</small></span>
      <span>
        <small>${shown(beginning(lastLine(utf8((state === "RUNNING" ? progress : error) ?? "")), 100))}</small>
        <span class="state ${state.toLowerCase()}">${state.toLowerCase()}</span>
      </span>
    </a>
  </li>`;
}

function one() {
  if (!found.one) return html`<p class="note">Reading …</p>`;
  const { task, state, attempt: number = 0, progress, error, result, time_ms: time } = found.one;
  const id = utf8(task.id);
  const { id: request } = task;
  const queue = utf8(task.queue ?? "default");
  const isEnded = ENDED.includes(state);
  return html`<section class="panel">
    <h2><span>${shown(utf8(task.name ?? ""))}</span><a class="button" href=${address("tasks", { queue })}>Back</a></h2>
    <dl class="facts">
      <dt>State</dt>
      <dd><span class="state ${state.toLowerCase()}">${state.toLowerCase()}</span>${when(time)}</dd>
      <dt>Id</dt>
      <dd>${shown(id)}</dd>
      <dt>Queue</dt>
      <dd>${shown(queue)}</dd>
      <dt>Attempt</dt>
      <dd>${count(number)}<small>of ${count((task.retries ?? 3) + 1)}</small></dd>
      ${progress ? [html`<dt>Progress</dt>`, html`<dd>${shown(utf8(progress))}</dd>`] : nothing}
    </dl>
    <div class="buttons">
      ${
        ["FAILED", "CANCELLED"].includes(state)
          ? html`<button
              class="primary"
              @click=${() => change("tasks/retry", { id: request }, kvctl(["task", "retry"], id))}
            >
              Try again
            </button>`
          : nothing
      }
      ${
        isEnded
          ? nothing
          : html`<button @click=${() => change("tasks/cancel", { id: request }, kvctl(["task", "cancel"], id))}>
              Cancel this task
            </button>`
      }
    </div>
    ${content("Error", utf8(error ?? ""))} ${content("Arguments", fromBase64(task.payload))}
    ${content("Result", fromBase64(result))}
  </section>`;
}

function when(time) {
  if (!Number(time ?? 0)) return nothing;
  const at = Number(time);
  return html`<small
    >${at > Date.now() ? `until ${moment(at)}` : html`<time title=${moment(at)}>${ago(at)}</time>`}</small
  >`;
}

function content(name, bytes) {
  if (!bytes) return nothing;
  return html`<h3>${name}</h3>
    <pre class="value">${shown(beginning(bytes, SHOWN), "\n\t")}</pre>
    ${bytes.length > SHOWN ? html`<p class="note">the first ${size(SHOWN)} of ${size(bytes.length)}</p>` : nothing}`;
}

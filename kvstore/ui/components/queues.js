// What the Tasks and Topics views share. A consumer group is a queue whose tasks refer to messages.

import { html } from "../lit-html.js";
import { call } from "../lib/api.js";
import { escaped, fromBase64, utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { count, plural } from "../lib/format.js";
import { groupOf } from "../lib/reserved.js";
import { attempt, messageOf, update } from "../lib/screen.js";
import { featureLevel, perform, write } from "../lib/writes.js";
import { confirmButton, matches } from "./widgets.js";

const SCAN = 1000; // the page size of further requests, if the first request did not fill the list
const TASKS_PER_REQUEST = 5; // a list of n tasks may take n / 5 requests, which bounds the cost of a poll
const NOT_FOUND = 5;

const retrying = new Map(); // the number of dead letters retried so far, for each queue with a retry in progress

/** Return {tasks, more}: up to `limit` tasks that match the request and `isWanted`. */
export async function listTasks(request, limit, signal, isWanted = () => true) {
  const tasks = [];
  let page = { more: true, after: "" };
  for (let sent = 0; page.more && tasks.length < limit && sent < limit / TASKS_PER_REQUEST; sent++) {
    page = await call("tasks/list", { ...request, after: page.after, limit: sent ? SCAN : limit }, signal);
    tasks.push(...(page.tasks ?? []).filter(isWanted));
  }
  return { tasks: tasks.slice(0, limit), more: Boolean(page.more) || tasks.length > limit };
}

/** The payload of a consumer group's task is the key of its message. */
export function matchesTask({ task: { id, name, queue = "default", payload }, error }) {
  return matches(id, name, error, groupOf(queue) === null ? queue : escaped(fromBase64(payload)));
}

/** Return the revision of a consumer group's message, and its index in that revision. Both are in the task ID. */
export const offsetOf = (task) => task.id.slice(task.id.lastIndexOf("/") + 1).split(".");

/** A number that links to the counted items. Zero is dimmed. */
export function countLink(number, href, tone = "") {
  return html`<a class=${Number(number) ? tone : "zero"} href=${href}>${count(number)}</a>`;
}

export function retryAllButton(queue, reload) {
  if (retrying.has(queue)) return html`<button disabled>Retried ${count(retrying.get(queue))} …</button>`;
  const retry = () => attempt(() => retryAll(queue).then(() => reload()));
  return confirmButton(`retry ${queue}`, "Retry all", "Retry all dead letters", retry);
}

/**
 * Retry all dead letters. Their IDs are read first, so that a task which fails again is not retried twice.
 * A run that has compensated needs a confirmation of its own.
 */
async function retryAll(queue) {
  retrying.set(queue, 0);
  let compensated = 0;
  try {
    const [level, ids] = [await featureLevel(), []];
    for (let page = { more: true }; page.more;) {
      page = await call("tasks/list", { queue, state: "FAILED", after: page.after, limit: SCAN });
      for (const { task, has_compensated: hasCompensated } of page.tasks ?? []) {
        if (hasCompensated) compensated += 1;
        else ids.push(task.id);
      }
    }
    for (const id of ids) {
      await write("tasks/retry", { id }, level).catch((error) => {
        if (error.code !== NOT_FOUND) throw error; // a dead letter may expire meanwhile
      });
      retrying.set(queue, retrying.get(queue) + 1);
      update();
    }
    record(kvctl(["task", "retry", "--all", "--queue", quoted(utf8(queue))]));
  } catch (error) {
    throw new Error(`Stopped after retrying ${plural(retrying.get(queue), "dead letter")}. ${messageOf(error)}`);
  } finally {
    retrying.delete(queue);
  }
  if (compensated) throw new Error(`Skipped ${plural(compensated, "run")} with compensation. Open each to resume it.`);
}

export function pauseButton(name, paused, reload) {
  const command = kvctl(["task", "queue", paused ? "--resume" : "--pause"], utf8(name));
  return html`<button @click=${() => perform("tasks/queue", { name, paused: !paused }, command, reload)}>
    ${paused ? "Resume" : "Pause"}
  </button>`;
}

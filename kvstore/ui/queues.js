// What the Tasks and Topics views share. A consumer group is a queue whose tasks refer to messages.

import { html } from "./lit-html.js";
import { call } from "./api.js";
import { utf8 } from "./bytes.js";
import { kvctl } from "./commands.js";
import { count } from "./format.js";
import { perform } from "./writes.js";

const SCAN = 1000; // tasks in each further request, if the first one did not fill the list
const TASKS_PER_REQUEST = 5; // a list of n tasks may take n / 5 requests, which bounds the cost of a poll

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

/** Return the revision of a consumer group's message, and its index in that revision. Both are in the task ID. */
export const offsetOf = (task) => task.id.slice(task.id.lastIndexOf("/") + 1).split(".");

/** A count that links to what it counts. Zero is dimmed. */
export function countLink(number, href, tone = "") {
  return html`<a class=${Number(number) ? tone : "zero"} href=${href}>${count(number)}</a>`;
}

export function pauseButton(name, paused, reload) {
  const command = kvctl(["task", "queue", paused ? "--resume" : "--pause"], utf8(name));
  return html`<button @click=${() => perform("tasks/queue", { name, paused: !paused }, command, reload)}>
    ${paused ? "Resume" : "Pause"}
  </button>`;
}

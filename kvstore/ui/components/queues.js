// What the Tasks and Topics views share. A consumer group is a queue whose tasks refer to messages.

import { html, nothing } from "../lit-html.js";
import { utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { askHere } from "../lib/dialog.js";
import { count, plural, shownText } from "../lib/format.js";
import { unfinished } from "../lib/navigation.js";
import { mayAdminister, mayChangeQueue } from "../lib/permissions.js";
import { button } from "../lib/presses.js";
import { groupOf } from "../lib/reserved.js";
import { messageOf, update } from "../lib/screen.js";
import { FAILED_PRECONDITION, Listing, NOT_FOUND, unless } from "../lib/tasks.js";
import { perform, write } from "../lib/writes.js";

const retrying = new Map(); // the number of dead letters retried so far, for each queue with a retry in progress

/** Return the revision of a consumer group's message, and its index in that revision. Both are in the task ID. */
export const offsetOf = (task) => task.id.slice(task.id.lastIndexOf("/") + 1).split(".");

/** A number that links to the counted items. Zero is dimmed. */
export function countLink(number, href, tone = "") {
  return html`<a class=${Number(number) ? tone : "zero"} href=${href}>${count(number)}</a>`;
}

/** filters: the `key` and `only_astray` of a list, or null. */
export function retryAllButton(queue, reload, filters = null) {
  if (!mayChangeQueue(utf8(queue))) return nothing;
  if (retrying.has(queue)) return html`<button disabled>Retried ${count(retrying.get(queue))} …</button>`;
  return button("Retry all", () => retryAll(queue, filters).then(() => reload()));
}

/** Count the dead letters, ask, and retry those that were counted, oldest first. */
async function retryAll(queue, filters) {
  const ask = askHere();
  const [ids, listing] = [[], new Listing({ ...filters, queue, state: "FAILED" })];
  let compensated = 0; // such a run needs a confirmation of its own
  await listing.fill(Infinity, Infinity, undefined, () => {
    for (const { task, has_compensated: hasCompensated } of listing.tasks.splice(0)) {
      if (hasCompensated) compensated += 1;
      else ids.push(task.id);
    }
  });
  const question = html`Retry the dead letters of <b><bdi>${shownText(groupOf(queue) ?? queue)}</bdi></b
    >${filters ? " that match the filters" : ", whatever the filters"}?`;
  if (ids.length) {
    if (!(await ask(question, `Retry ${plural(ids.length, "dead letter")}`))) return;
    await retryEach(queue, filters, listing.refusal ? ids : ids.reverse());
  }
  if (compensated) throw new Error(`Skipped ${plural(compensated, "run")} with compensation. Open each to resume it.`);
}

async function retryEach(queue, filters, ids) {
  retrying.set(queue, 0);
  unfinished.add(queue);
  const refusals = [];
  try {
    for (const id of ids) {
      try {
        // Somebody may delete a dead letter meanwhile.
        await write("tasks/retry", { id, is_exact: true }).catch(unless([NOT_FOUND]));
        retrying.set(queue, retrying.get(queue) + 1);
      } catch (error) {
        if (error.code !== FAILED_PRECONDITION) throw error;
        refusals.push(messageOf(error));
      }
      update();
    }
    const words = ["task", "retry", "--all", "--queue", quoted(utf8(queue))];
    if (filters?.key) words.push(quoted(utf8(`--task-key=${filters.key}`)));
    if (filters?.only_astray) words.push("--astray");
    record(kvctl(words));
  } catch (error) {
    throw new Error(`Stopped after retrying ${plural(retrying.get(queue), "dead letter")}. ${messageOf(error)}`);
  } finally {
    retrying.delete(queue);
    unfinished.delete(queue);
  }
  if (refusals.length) throw new Error(`Skipped ${plural(refusals.length, "dead letter")}. ${refusals[0]}`);
}

export function pauseButton(name, paused, reload) {
  if (!mayAdminister()) return nothing;
  const command = kvctl(["task", "queue", paused ? "--resume" : "--pause"], utf8(name));
  return button(paused ? "Resume" : "Pause", () => perform("tasks/queue", { name, paused: !paused }, command, reload));
}

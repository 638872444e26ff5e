// Cancels the unfinished tasks that match a filter.

import { call } from "../lib/api.js";
import { isFinished, NOT_FOUND, refusal, statusOf, unless } from "../lib/tasks.js";

/** request: the filter. The user may have confirmed long after the task was listed. */
async function cancelTask({ id, parent }, request) {
  const { state } = request;
  // A cancelled run cancels its children itself, and may start others to compensate.
  const run = parent && !request.parent && (await statusOf(parent));
  if (run && (run.is_astray || !isFinished(run))) throw refusal(`The run ${parent} of ${id} has not finished.`);
  if (state && (await statusOf(id))?.state !== state) throw refusal(`The state of ${id} has changed.`);
  const response = await call("tasks/cancel", { id, is_exact: true }).catch(unless([NOT_FOUND], {}));
  if (!["CANCELLED", "RUNNING"].includes(response.state)) throw refusal(`${id} has finished meanwhile.`);
}

/** The action of a BulkButton that cancels. */
export const CANCELLATION = {
  words: { verb: "Cancel", doing: "cancelling", done: "Cancelled", kind: "unfinished", back: "Back" },
  // An astray run is unfinished. As in kvctl, a filter for dead letters cancels nothing.
  selects: (status, { state }) => !isFinished(status) || (status.is_astray && !state),
  summary: ({ task }) => ({ id: task.id, parent: task.parent?.id }),
  extent: () => "",
  // The newest task goes first, so that none starts because its predecessor was cancelled.
  prepare(request, found) {
    const selected = new Set(found.map(({ id }) => id));
    // A child shares the outcome of its selected run, so it must come after that run.
    const tasks = found.splice(0);
    for (const task of tasks) if (!selected.has(task.parent)) found.push(task);
    for (const task of tasks.reverse()) if (selected.has(task.parent)) found.push(task);
    const outcomes = new Map();
    return (left) => {
      const task = left.shift();
      outcomes.set(task.id, outcomes.get(task.parent) ?? cancelTask(task, request));
      return outcomes.get(task.id);
    };
  },
  refused: "could not be cancelled",
};

// Deletes finished tasks: one, or all that match a filter.

import { call } from "../lib/api.js";
import { fromBase64, fromUtf8, prefixEnd, toBase64 } from "../lib/bytes.js";
import { plural } from "../lib/format.js";
import { readJournal } from "../lib/journal.js";
import { isFinished, Listing, NOT_FOUND, PERMISSION_DENIED, refusal, statusOf, unless } from "../lib/tasks.js";

/** Return all tasks that a request lists for the deletion of the task `id`. */
async function listParts(id, request, isWanted) {
  const { tasks, refusal: reason } = await new Listing(request, isWanted).fill(Infinity, Infinity);
  if (reason) throw refusal(`${id} is kept, because the tasks that go with it cannot be listed: ${reason}`);
  return tasks;
}

/** Return a run's children, and in place of a child that has expired, that child's children. */
async function childrenOf(id) {
  let tasks = await listParts(id, { parent: id });
  const listed = new Set(tasks.map(({ task }) => task.id));
  const journal = await readJournal(id, []).catch(unless([NOT_FOUND], []));
  const ends = new Map(journal.filter(({ kind }) => kind === "CHILD_END").map(({ key, time }) => [key, time + 1]));
  for (const { key, data, time } of journal.filter(({ kind, error }) => kind === "CHILD" && !error)) {
    const parent = fromUtf8(fromBase64(data));
    if (ends.has(key) && !listed.has(parent))
      tasks = tasks.concat(await listParts(id, { parent, since_ms: time, until_ms: ends.get(key) }));
  }
  return tasks;
}

/** Return the tasks for which a final task has waited. Their IDs are assigned as in client/tasks/group_ids.py. */
async function groupOf({ task: { id, payload, waits_for: size = 0 }, submitted_ms: since, time_ms: finished }) {
  const [group, tasks] = [id.replace(/^kvstore\/id\/[^/]*\//, ""), []];
  let chosen = {};
  try {
    if (size) chosen = JSON.parse(fromUtf8(fromBase64(payload)))[2] ?? {};
  } catch {} // a payload need not be JSON
  for (let number = 0; number < size; number++) {
    const found = await statusOf(chosen[number] ?? `${group}/${String(number).padStart(6, "0")}`);
    if (found && found.task.then !== id) throw refusal(`${id} is kept: only kvctl can find all tasks of its group.`);
    if (found) tasks.push(found);
  }
  // Missing tasks have expired, or got their IDs through the low-level API.
  const known = new Set(tasks.map(({ task }) => task.id));
  const period = { since_ms: since, until_ms: Number(finished) + 1 };
  const isMissing = ({ task }) => task.then === id && !known.has(task.id);
  const all = since && tasks.length < size ? tasks.concat(await listParts(id, period, isMissing)) : tasks;
  const open = all.find((one) => !isFinished(one));
  if (open) throw refusal(`${id} is kept: ${open.task.id} of its group is unfinished.`);
  return all;
}

const isDjango = ({ is_django: known, payload }) => known ?? fromBase64(payload).includes('"django.tasks":');

/** Delete the keys in which the Django backend keeps a task's attempts, as client/tasks/deleting.py does. */
async function deleteDjangoErrors(task) {
  const escape = (one) => `%${one.charCodeAt(0).toString(16).toUpperCase()}`;
  const prefix = `django/tasks/${encodeURIComponent(task.id).replace(/[!'()*]/g, escape)}/`;
  const range = { key: toBase64(prefix), range_end: toBase64(prefixEnd(prefix)), keys_only: true };
  const { kvs = [] } = await call("kv/range", range).catch(unless([PERMISSION_DENIED], {}));
  const attempts = kvs.filter(({ key }) => /^[0-9a-f]{16}$/.test(fromBase64(key).slice(prefix.length)));
  for (const { key } of attempts) await call("kv/deleterange", { key });
  if (!attempts.length && isDjango(task))
    throw refusal(`${task.id} is deleted, but its errors stay: they have another prefix, or you lack access.`);
}

/**
 * Delete a finished task unless its state has changed. A run's descendants go first, and the run stays while one of them
 * does, so that a repeated deletion finds them. ancestors: the IDs of the runs above it, because reused IDs may form a cycle.
 * spares: a filter has named another state, so dead letters stay.
 */
export async function deleteTask({ task, state, attempt: attempts }, spares = false, ancestors = []) {
  const [{ id, is_workflow: isRun, then }, path] = [task, [...ancestors, task.id]];
  if (spares && state === "FAILED") throw refusal(`${id} is kept: it is dead-lettered, unlike ${ancestors[0]}.`);
  const current = isRun || task.waits_for ? await statusOf(id) : null;
  if (current && current.state !== state) throw refusal(`The state of ${id} has changed.`);
  const group = current ? await groupOf(current) : [];
  const deleteGroup = async () => {
    for (const one of group) await deleteTask(one, spares, path);
  };
  if (isRun) {
    const tasks = (await childrenOf(id)).filter((one) => !path.includes(one.task.id));
    const open = tasks.find((one) => !isFinished(one));
    if (open) throw refusal(`The run ${id} is kept, because its child ${open.task.id} is unfinished.`);
    for (const child of tasks) await deleteTask(child, spares, path);
  }
  const request = { id, is_exact: true, dismiss: true, if_state: state };
  if (state === "DONE") await deleteGroup();
  await call("tasks/cancel", request).catch(unless([NOT_FOUND]));
  if (state !== "DONE") await deleteGroup(); // the member keeps them while their final task can be retried
  if (then && (await statusOf(id))) throw refusal(`${id} is kept as cancelled, because its group has not completed.`);
  if (state !== "DONE" && Number(attempts) && !isRun && task.name?.includes(".")) await deleteDjangoErrors(task);
}

/** The action of a BulkButton that deletes. */
export const DELETION = {
  words: { verb: "Delete", doing: "deleting", done: "Deleted", kind: "finished", back: "Cancel" },
  selects: isFinished,
  summary({ task, state, attempt, is_astray }) {
    const { id, name, is_workflow, then, waits_for } = task;
    return { task: { id, name, is_workflow, then, waits_for, is_django: isDjango(task) }, state, attempt, is_astray };
  },
  extent(found) {
    const descendants = found.some(({ task }) => task.is_workflow) ? " and their descendants" : "";
    const groups = found.some(({ task }) => task.waits_for) ? " with their groups" : "";
    const astray = found.filter((status) => status.is_astray).length;
    const warning = astray ? `, including ${plural(astray, "astray run")} that could still be resumed` : "";
    return groups + descendants + warning;
  },
  async prepare(request) {
    const spares = ["DONE", "CANCELLED"].includes(request.state);
    return (left) => deleteTask(left.pop(), spares);
  },
  refused: "could not be deleted, or only in part",
};

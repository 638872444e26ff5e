// Deletes finished tasks: one, or all that match a filter.

import { html, nothing } from "../lit-html.js";
import { ApiError, call } from "../lib/api.js";
import { fromBase64, fromUtf8, prefixEnd, toBase64 } from "../lib/bytes.js";
import { record } from "../lib/commands.js";
import { count, plural } from "../lib/format.js";
import { readJournal } from "../lib/journal.js";
import { attempt, messageOf, unfinished, update } from "../lib/screen.js";
import { FAILED_PRECONDITION, isFinished, Listing, NOT_FOUND, PERMISSION_DENIED, unless } from "../lib/tasks.js";
import { featureLevel } from "../lib/writes.js";

const LISTS = 7; // the feature level of `if_state` and of lists by parent
const CONCURRENCY = 4; // leaves some of the browser's six connections to the polls
const NEEDS_LEVEL =
  `Deleting a completed task needs feature level ${LISTS}. ` +
  "Once all members are upgraded, run `kvctl feature-level --raise`.";

const refusal = (message) => new ApiError({ message, code: FAILED_PRECONDITION });

const statusOf = async (id) =>
  (await call("tasks/get", { id, is_exact: true }).catch(unless([NOT_FOUND], {}))).status;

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
export async function deleteTask({ task, state, attempt: attempts }, level, spares = false, ancestors = []) {
  const [{ id, is_workflow: isRun, then }, path] = [task, [...ancestors, task.id]];
  if (spares && state === "FAILED") throw refusal(`${id} is kept: it is dead-lettered, unlike ${ancestors[0]}.`);
  if (state === "DONE" && level < LISTS) throw refusal(NEEDS_LEVEL);
  const current = isRun || task.waits_for ? await statusOf(id) : null;
  if (current && current.state !== state) throw refusal(`The state of ${id} has changed.`);
  const group = current ? await groupOf(current) : [];
  const deleteGroup = async () => {
    for (const one of group) await deleteTask(one, level, spares, path);
  };
  if (isRun && level >= LISTS) {
    const tasks = (await childrenOf(id)).filter((one) => !path.includes(one.task.id));
    const open = tasks.find((one) => !isFinished(one));
    if (open) throw refusal(`The run ${id} is kept, because its child ${open.task.id} is unfinished.`);
    for (const child of tasks) await deleteTask(child, level, spares, path);
  }
  const request = { id, is_exact: true, dismiss: true, if_state: level >= LISTS ? state : undefined };
  if (state === "DONE") await deleteGroup();
  await call("tasks/cancel", request).catch(unless([NOT_FOUND]));
  if (state !== "DONE") await deleteGroup(); // the member keeps them while their final task can be retried
  if (then && (await statusOf(id))) throw refusal(`${id} is kept as cancelled, because its group has not completed.`);
  if (state !== "DONE" && Number(attempts) && !isRun && task.name?.includes(".")) await deleteDjangoErrors(task);
}

/** The button that deletes by a filter. It first lists the tasks, so that the user confirms exactly those. */
export class Deletion {
  found = null; // the tasks that match, while they are listed and until they are deleted
  phase = ""; // "listing", "confirming" or "deleting"
  deleted = 0;
  outcome = "";
  #stop = new AbortController();

  /** listing: returns a new Listing of the filter. command: the kvctl command. signal: aborts when the user leaves the view. */
  constructor(listing, command, reload, signal) {
    Object.assign(this, { listing, command, reload });
    signal.addEventListener("abort", () => this.#stop.abort());
  }

  view(noun) {
    const stop = (label) =>
      html`<button @click=${() => (this.#stop.abort(), (this.phase = ""), update())}>${label}</button>`;
    const total = plural(this.found?.length ?? 0, `finished ${noun}`);
    if (this.phase === "listing") return html`<button disabled>Found ${total} …</button> ${stop("Cancel")}`;
    if (this.phase === "deleting")
      return html`<button disabled>Deleted ${count(this.deleted)} …</button> ${stop("Stop")}`;
    if (this.phase === "confirming") {
      const descendants = this.found.some(({ task }) => task.is_workflow) ? " and their descendants" : "";
      const groups = this.found.some(({ task }) => task.waits_for) ? " with their groups" : "";
      const label = `Delete ${total}${groups}${descendants}`;
      return html`<button class="danger" @click=${() => this.#run(this.#delete)}>${label}</button>
        ${stop("Cancel")}`;
    }
    return html`${this.outcome ? html`<span class="note" role="status">${this.outcome}</span>` : nothing}
      <button title="Delete the finished ${noun}s that match the filters" @click=${() => this.#run(this.#list)}>
        Delete finished …
      </button>`;
  }

  #run(work) {
    const { signal } = (this.#stop = new AbortController());
    return attempt(() =>
      work.call(this, signal).catch((error) => {
        if (signal === this.#stop.signal) this.phase = "";
        throw error;
      }),
    );
  }

  async #list(signal) {
    const [listing, found] = [this.listing(), []];
    Object.assign(this, { found, phase: "listing", outcome: "" });
    await listing.fill(Infinity, Infinity, signal, () => {
      // Payloads and results are dropped, because 100,000 of them might not fit into memory.
      for (const { task, state, attempt } of listing.tasks.splice(0).filter(isFinished)) {
        const { id, name, is_workflow, then, waits_for } = task;
        found.push({ task: { id, name, is_workflow, then, waits_for, is_django: isDjango(task) }, state, attempt });
      }
      update();
    });
    if (listing.refusal)
      throw new Error(`Nothing was deleted, because the filters cannot be applied: ${listing.refusal}`);
    Object.assign(this, found.length ? { phase: "confirming" } : { phase: "", outcome: "Nothing finished matches." });
  }

  async #delete(signal) {
    Object.assign(this, { phase: "deleting", deleted: 0 });
    const [level, left, refusals] = [await featureLevel(), this.found, []];
    const spares = ["DONE", "CANCELLED"].includes(this.listing().request.state);
    let failure = null;
    const work = async () => {
      while (left.length && !failure && !signal.aborted) {
        try {
          await deleteTask(left.pop(), level, spares);
          this.deleted += 1;
        } catch (error) {
          if ([FAILED_PRECONDITION, PERMISSION_DENIED].includes(error.code)) refusals.push(error.message);
          else failure = error;
        }
        if (this.deleted % 50 === 0) update();
      }
    };
    unfinished.add(this);
    await Promise.all(Array.from({ length: CONCURRENCY }, work));
    unfinished.delete(this);
    Object.assign(this, { phase: "", outcome: `Deleted ${count(this.deleted)}.` });
    if (failure) throw new Error(`Stopped after deleting ${count(this.deleted)}. ${messageOf(failure)}`);
    if (left.length) throw new Error(`Stopped after deleting ${count(this.deleted)}; ${count(left.length)} are left.`);
    if (this.deleted) record(this.command);
    await this.reload();
    if (refusals.length)
      throw new Error(`${count(refusals.length)} could not be deleted, or only in part: ${refusals[0]}`);
  }
}

// Reads lists of tasks, and derives what the views say about a task.

import { call } from "./api.js";
import { fromBase64, utf8 } from "./bytes.js";
import { withoutEscapes } from "./json.js";
import { groupOf } from "./reserved.js";

export const NOT_FOUND = 5;
export const PERMISSION_DENIED = 7;
export const FAILED_PRECONDITION = 9;
export const OUT_OF_RANGE = 11;
const PAGE_MAX = 1000;

export const isFinished = ({ state }) => ["DONE", "FAILED", "CANCELLED"].includes(state);

export const queueOf = (task) => utf8(task.queue ?? "default");

export const isMessage = (task) => groupOf(queueOf(task)) !== null;

/** Return a handler for a rejected request, which gives `value` for errors with these codes and throws the others. */
export const unless = (codes, value) => (error) => {
  if (codes.includes(error.code)) return value;
  throw error;
};

/** Decode a payload or a result. Python writes non-ASCII text in JSON as escapes, which nobody can read. */
export const valueOf = (base64) => withoutEscapes(fromBase64(base64));

/** Return the milliseconds for which the last attempt, or a whole run, has taken or is taking, or null if unknown. */
export function durationOf(status) {
  const { task, state, started_ms: started, time_ms: finished } = status;
  if (!started || !(isFinished(status) || state === "RUNNING" || task.is_workflow)) return null;
  return Math.max(0, (isFinished(status) ? Number(finished) : Date.now()) - Number(started));
}

/** The tasks that match a request of Tasks.List, newest first if the member can, and else in the order of their IDs. */
export class Listing {
  tasks = [];
  refusal = ""; // why the member cannot list the newest tasks first
  #page = { more: true, after: "" };
  #spare = []; // tasks that were read beyond the requested length
  #isSparse = false; // some tasks were left out here, so a small page might add nothing

  constructor(request, isWanted = () => true) {
    this.request = request;
    this.isWanted = isWanted;
  }

  get more() {
    return Boolean(this.#page.more || this.#spare.length);
  }

  /** Read until the list has `length` tasks. Each request may scan 20,000 tasks, so their number is bounded too. */
  async fill(length, requests, signal, onPage = () => {}) {
    for (let sent = 0; this.more && this.tasks.length < length && sent < requests; sent++) {
      const missing = Math.min(length - this.tasks.length, PAGE_MAX);
      if (!this.#spare.length) {
        this.#page = await this.#read(this.#isSparse ? PAGE_MAX : missing, signal);
        const { tasks = [], is_newest_first: isFiltered } = this.#page;
        const matches = (one) => isFiltered || this.#matches(one);
        this.#spare = tasks.filter((one) => this.isWanted(one) && matches(one));
        this.#isSparse ||= this.#spare.length < tasks.length;
      }
      this.tasks.push(...this.#spare.splice(0, missing));
      onPage();
    }
    return this;
  }

  async #read(limit, signal) {
    const [{ queue = "", state }, { after }] = [this.request, this.#page];
    // Of a consumer group's messages, only the dead letters are in the index.
    if (!this.refusal && (groupOf(queue) === null || state === "FAILED")) {
      try {
        return await call("tasks/list", { ...this.request, newest_first: true, after, limit }, signal);
      } catch (error) {
        if (error.code !== FAILED_PRECONDITION || after) throw error;
        this.refusal = error.message;
      }
    }
    return call("tasks/list", { queue, state, after, limit }, signal);
  }

  /** In ID order, the member filters only by queue and state. */
  #matches({ task, is_astray: isAstray }) {
    const { name, parent, text, key, only_workflows: onlyRuns, only_astray: onlyAstray } = this.request;
    return (
      (!key || task.key === key) &&
      (!onlyAstray || isAstray) &&
      (!name || task.name === name) &&
      (!parent || task.parent?.id === parent) &&
      (!onlyRuns || task.is_workflow) &&
      (!text || [utf8(task.id), fromBase64(task.payload)].some((one) => one.includes(utf8(text))))
    );
  }
}

// How a task appears in lists and on its own page: its call, its state, what it waits for, and its error.

import { html, nothing } from "../lit-html.js";
import { beginning, fromBase64, utf8 } from "../lib/bytes.js";
import { duration, keyName, lastLine, moment, plural, relativeTime, shown, shownText } from "../lib/format.js";
import { formatArguments } from "../lib/json.js";
import { groupOf } from "../lib/reserved.js";
import { address } from "../lib/screen.js";
import { durationOf, isFinished, isMessage, queueOf } from "../lib/tasks.js";
import { badge, table } from "./widgets.js";

const CALL_BYTES = 60;
const DETAIL_BYTES = 120;
const COLUMNS = {
  State: "fit",
  Details: "",
  Submitted: "fit",
  Started: "fit",
  Duration: "number",
  Queue: "queue",
  ID: "mono fit",
};
// A frame of kvstore's own code, or of the standard library's code that calls a user's function, with its source lines.
const OWN_FRAME =
  /^([ |]*)File "(?:[^"\n]*\/)?(?:kvstore\/(?:tasks|client|common)|python3[.\d]*\/(?:asyncio|concurrent))\/.*\n(?:\1  .*\n)*/gm;

export const STATES = {
  WAITING: ["waiting", ""],
  DELAYED: ["delayed", "warn"],
  BLOCKED: ["blocked", "warn"],
  RUNNING: ["running", "active"],
  DONE: ["completed", "good"],
  FAILED: ["dead-lettered", "bad"],
  CANCELLED: ["cancelled", ""],
};

export const stateBadge = ({ state, is_suspended: isSuspended }) =>
  isSuspended ? badge("suspended", "warn") : badge(...STATES[state]);

export const viewOf = (task) => (task.is_workflow ? "runs" : "tasks");

export const taskLink = (id, view = "tasks") => html`<a class="mono" href=${address(view, { id })}>${shown(id)}</a>`;

const cut = (bytes, most) => [shown(beginning(bytes, most), " "), bytes.length > most ? "…" : ""];

/** The last line of an error, without the module of an exception of kvstore. */
export const headline = (error, most = DETAIL_BYTES) =>
  cut(lastLine(utf8(error)).replace(/^kvstore[\w.]*\./, ""), most);

/** Display a task as a call, such as order(1042). A consumer group's task is named after the key of its message. */
export function callOf({ task, is_pruned: isPruned }) {
  const payload = fromBase64(task.payload);
  if (isMessage(task)) return html`<span class="mono">${keyName(payload)}</span>`;
  const name = task.name ? shownText(task.name) : html`<i>unnamed</i>`;
  const given = isPruned ? null : formatArguments(payload);
  return html`<bdi>${name}</bdi><span class="arguments">(${given === null ? "…" : cut(given, CALL_BYTES)})</span>`;
}

/** One thing that a suspended run waits for, such as "sleep NAME" or "retry of NAME". */
function reasonOf(reason) {
  const [, kind, name] = /^(sleep|retry of|signal|child) (.+)$/s.exec(reason) ?? [];
  if (!kind) return reason === "sleep" ? "the end of sleep" : shownText(reason);
  const named = html`<code>${shownText(name)}</code>`;
  if (kind === "retry of") return html`<span class="bad">a retry of the failed step ${named}</span>`;
  return html`${kind === "sleep" ? "the end of sleep" : kind} ${named}`;
}

/** Say what keeps an unfinished task from going on. queue: its TaskQueue, if that is known. */
export function waitsFor(status, queue) {
  const { task, state, progress = "", error, time_ms: time } = status;
  const when = Number(time ?? 0) ? relativeTime(Number(time)) : "";
  if (status.is_suspended) {
    const isTimer = progress.split("; ").every((reason) => /^(sleep|retry of)\b/.test(reason));
    return html`${progress.split("; ").map((reason, at) => [at ? "; " : "", reasonOf(reason)])}${when && html`<span class="note">, ${isTimer ? "continues" : "times out"} ${when}</span>`}`;
  }
  if (status.waits_for_key) return html`its key <bdi>${shownText(task.key)}</bdi>, which is at its limit`;
  if (state === "DELAYED" && task.debounce && !when) return "the started task with its unique key";
  if (state === "DELAYED") return html`${error ? "its next attempt" : "its start time"} ${when}`;
  if (state === "BLOCKED") return html`its group, ${shownText(progress)} finished`;
  if (state !== "WAITING") return "";
  const [holder, worker] = isMessage(task) ? ["consumer group", "consumer"] : ["queue", "worker"];
  if (queue?.paused) return html`<span class="warning">its ${holder}, which is paused</span>`;
  return queue && !queue.workers ? html`<span class="warning">a ${worker}; its ${holder} has none</span>` : "its turn";
}

/** queues: the TaskQueues that are known. */
export function taskTable(tasks, queues = [], heading = "Task") {
  const cells = (status) => {
    const { task, state, progress, error, submitted_ms: submitted, started_ms: started } = status;
    const [id, took] = [utf8(task.id), durationOf(status)];
    const awaited = waitsFor(
      status,
      queues.find(({ name }) => name === task.queue),
    );
    const time = (at) => (at ? relativeTime(Number(at)) : "–");
    return [
      html`<a data-row href=${address(viewOf(task), { id })}>${callOf(status)}</a>`,
      [
        stateBadge(status),
        status.is_pruned ? html`<small title="Its arguments were deleted for lack of space">pruned</small>` : "",
      ],
      html`${awaited && html`<div>waits for ${awaited}</div>`}
      ${state === "RUNNING" && progress ? shownText(progress) : ""}
      ${error && !status.is_suspended && state !== "CANCELLED" ? html`<div class="bad">${headline(error)}</div>` : ""}`,
      time(submitted),
      time(started),
      took === null ? "–" : html`<span class=${isFinished(status) ? "" : "note"}>${duration(took)}</span>`,
      shown(groupOf(queueOf(task)) ?? queueOf(task)),
      html`<span class="id faint" title=${task.id}>${shown(id)}</span>`,
    ];
  };
  return table({ [heading]: "name call", ...COLUMNS }, tasks.map(cells));
}

/** Display an error with the frames of the user's code. The whole traceback is folded away. */
export function traceback(error) {
  let hidden = 0;
  const short = error.replace(OWN_FRAME, () => (hidden++, ""));
  const box = (text) => html`<pre class="value">${shown(utf8(text), "\n\t")}</pre>`;
  if (!hidden) return box(error);
  return html`${box(short)}
    <details>
      <summary class="note">Full traceback, with ${plural(hidden, "frame")} of kvstore and Python</summary>
      ${box(error)}
    </details>`;
}

/** The last line of an error, which unfolds to its traceback. */
export const foldedError = (error, tone = "bad") =>
  html`<details>
    <summary class=${tone}>${headline(error)}</summary>
    ${traceback(error)}
  </details>`;

/** A time with its age, for the page of a task. */
export const exactTime = (at) =>
  Number(at ?? 0) ? html`${moment(Number(at))} <small>${relativeTime(Number(at))}</small>` : nothing;

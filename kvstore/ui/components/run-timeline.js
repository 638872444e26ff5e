// The timeline of a workflow run: a row with a bar for each step, wait, child and signal.
// It shows 50 rows at first, and the run's page the newest 50 children, but the search covers the whole journal.

import { html, nothing } from "../lit-html.js";
import { fromBase64, utf8 } from "../lib/bytes.js";
import { count, duration, moment, plural, relativeTime, shownText } from "../lib/format.js";
import { isFinished, valueOf } from "../lib/tasks.js";
import { preview } from "./content.js";
import { callOf, foldedError, STATES, stateBadge, taskLink, viewOf } from "./task-parts.js";
import { badge, empty, matches, searchField, showMore, table } from "./widgets.js";

const COLUMNS = {
  "#": "number",
  Time: "fit",
  Kind: "fit",
  Name: "name operation",
  Duration: "number",
  " ": "bars",
  Details: "",
};
const TONES = { STEP: "good", SLEEP: "warn", WAIT: "warn", CHILD: "active" };
const REASON_BYTES = 100; // a longer list of what a run waits for may be incomplete

/**
 * Only the newest `limit` matching rows are drawn, because a journal may have tens of thousands.
 * rows: the result of operationsOf(). children: the TaskStatus of those children that are known.
 */
export function runTimeline(run, rows, children, limit, extend) {
  const matching = rows.filter(({ kind, name, last }) => matches(kind, name, last.error));
  const drawn = matching.slice(-limit).map((row) => ({ ...row, isPending: isPending(run, row) }));
  const endOf = (row) => row.end ?? (row.isPending ? Math.max(Date.now(), row.start) : row.last.time);
  const [from, to] = [drawn.reduce((at, row) => Math.min(at, row.start), Infinity), drawn.map(endOf)];
  const length = to.reduce((at, end) => Math.max(at, end), from + 1) - from;
  const cells = (row, at) => {
    const { kind, name, first, last, start } = row;
    const child = kind === "CHILD" && children.find(({ task }) => utf8(task.id) === fromBase64(first.data));
    const hasDuration = to[at] > start || kind === "STEP";
    return [
      (kind === "STEP" ? last : first).number, // the number from which a run can be retried
      moment(start),
      // A cancelled run also ends with a FAILED entry, but one without an error.
      badge(kind === "FAILED" ? STATES[first.error ? "FAILED" : "CANCELLED"][0] : kind.toLowerCase()),
      child ? callOf(child) : shownText(name),
      hasDuration ? duration(to[at] - start) : nothing,
      html`<svg
        aria-hidden="true"
        class="${last.error ? "bad" : (TONES[kind] ?? "")} ${row.isPending ? "pending" : ""}"
      >
        <line x1="${(100 * (start - from)) / length}%" x2="${(100 * (to[at] - from)) / length}%" y1="50%" y2="50%" />
      </svg>`,
      details(row, child),
    ];
  };
  return html`
    <div class="bar section">
      <h1>Timeline ${drawn.length ? html`<small>The bars span ${duration(length)}.</small>` : nothing}</h1>
      ${searchField("Search by kind, name or error")}
    </div>
    ${matching.length > limit ? showMore(extend, `${count(matching.length - limit)} earlier rows are hidden.`) : nothing}
    ${drawn.length ? table(COLUMNS, drawn.map(cells)) : empty("The run has recorded nothing yet.")}
  `;
}

/** A wait that has lost a race leaves no entry, so an open row may be one for which the run no longer waits. */
function isPending(run, { kind, name, end, due, isLeft }) {
  if (end !== null || isFinished(run)) return false;
  const { progress = "", is_suspended: isSuspended } = run;
  const mayAwait = (reason) =>
    !isSuspended || utf8(progress).length >= REASON_BYTES || progress.split("; ").includes(reason);
  if (kind === "SLEEP") {
    if (isSuspended && due === Number(run.time_ms)) return true; // a resumed run returns to the sleep that it had left
    const reasons = name === "asyncio" ? ["timer", "timeout"] : [`sleep ${name}`.trimEnd()];
    if (isLeft || !reasons.some(mayAwait)) return false;
  }
  if (kind === "WAIT" && isSuspended && utf8(progress).length < REASON_BYTES) return mayAwait(`signal ${name}`);
  return kind === "STEP" || !isSuspended || (due ?? Infinity) > Date.now();
}

function details({ kind, first, last, due, failures, isPending }, child) {
  const { data, error, state, user } = last;
  const earlier = failures.findLast((one) => one !== last);
  const outcome = { TIMEOUT: kind === "WAIT" && "timed out", SIGNAL: kind === "WAIT" && "the signal has arrived" };
  const until = { STEP: "next try", SLEEP: "ends", WAIT: "times out" }[kind];
  const tries = plural(failures.length + Boolean(error && last.kind === "STEP"), "failed try", "failed tries");
  const notes = [
    kind === "CHILD" && taskLink(fromBase64(first.data), child ? viewOf(child.task) : "tasks"),
    kind === "CHILD" && (child || state) && stateBadge(child || last),
    isPending && kind === "WAIT" && html`<b>waits for this signal</b>`,
    outcome[last.kind],
    data && !error && kind !== "WAIT" && last.kind !== "CHILD" && preview("", valueOf(data)),
    failures.length && (error ? tries : html`<span class="note">after ${tries}</span>`),
    isPending && due && html`<span class="note">(${until} ${relativeTime(due)})</span>`,
    user && kind !== "WAIT" && html`by <bdi>${shownText(user)}</bdi>`,
    error ? foldedError(error) : earlier?.error && foldedError(earlier.error, "note"),
  ];
  return notes.filter(Boolean).map((note) => html`${note} `);
}

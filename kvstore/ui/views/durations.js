// The Durations view: how long the tasks of each name take now, and how long they took earlier.

import { html, nothing } from "../lit-html.js";
import { call, currentRevision } from "../lib/api.js";
import { utf8 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, duration, moment, shownText } from "../lib/format.js";
import { button } from "../lib/presses.js";
import { address, attempt, every, update } from "../lib/screen.js";
import { durationOf } from "../lib/tasks.js";
import { badge, empty, loading, matches, searchField, showMore, table } from "../components/widgets.js";

const PAGE = 50; // each name takes a request for each period
const POLL_MS = 3000;
const SAMPLE = 30;
const MINUTE = 60_000;
const PERIODS = [
  ["Older", Infinity, 1440 * MINUTE],
  ["24 to 6 h ago", 1440 * MINUTE, 360 * MINUTE],
  ["6 to 1 h ago", 360 * MINUTE, 60 * MINUTE],
  ["60 to 10 min ago", 60 * MINUTE, 10 * MINUTE],
  ["Last 10 min", 10 * MINUTE, 0],
];
const NOTABLE = 1.5; // smaller changes are common between samples of this size
const NOISE_MS = 20; // is added to both sides of a comparison, so that 3 ms against 1 ms is no change
const COLUMNS = { Task: "name", Change: "", ...Object.fromEntries(PERIODS.map(([label]) => [label, "number"])) };

export const title = "Durations";

let state = null;

/** The samples are read once, because they are too many for a poll. */
export async function open(_, signal) {
  record(kvctl(["task", "list", "-w", "table", "--state", "completed"]));
  state = null;
  await every(POLL_MS, signal, () => (state ? currentRevision(signal) : refresh(signal)));
}

async function refresh(signal) {
  const { names = [], more: isCut } = await call("tasks/names", {}, signal);
  state = { names, isCut, rows: new Map(), now: Date.now(), signal, isReading: false };
  attempt(read); // the poll does not wait for it, because many samples are no hung member
}

const unread = ({ names, rows }) => names.filter((name) => !rows.has(name) && matches(name));

async function read(own = state) {
  if (own.isReading) return;
  own.isReading = true;
  try {
    for (let names = 0; names < PAGE && unread(own).length; names++) {
      const [name] = unread(own);
      const samples = await Promise.all(PERIODS.map((period) => sample(name, period, own)));
      const known = samples.filter((one) => one.size);
      const ratio = known.length > 1 ? (known.at(-1).median + NOISE_MS) / (known[0].median + NOISE_MS) : null;
      own.rows.set(name, { name, samples, known, ratio });
      update();
    }
  } finally {
    own.isReading = false;
  }
}

async function sample(name, [, oldest, newest], { now, signal }) {
  const [since, until] = [Math.max(0, now - oldest), newest && now - newest];
  const request = { name, state: "DONE", since_ms: since, until_ms: until, limit: SAMPLE };
  const { tasks = [] } = await call("tasks/list", request, signal);
  const durations = tasks.map(durationOf).filter((one) => one !== null);
  durations.sort((a, b) => a - b);
  const link = address("tasks", { name: utf8(name), state: "DONE", since: since || "", until: until || "" });
  return { size: durations.length, median: durations[durations.length >> 1], longest: durations.at(-1), link };
}

export function view() {
  if (!state) return loading();
  const rows = [...state.rows.values()].filter(({ name }) => matches(name));
  rows.sort((a, b) => (b.ratio ?? 0) - (a.ratio ?? 0));
  const left = unread(state).length;
  return html`
    <div class="bar">
      <h1>Durations by task name</h1>
      ${searchField("Search by name", read)} ${button("Refresh", () => refresh(state.signal))}
    </div>
    <p class="note">
      These are samples, taken at ${moment(state.now)}. Each figure is the median of the last ${SAMPLE} completed tasks
      that were submitted in its period. The change compares the newest period with the oldest. A run's duration
      includes its waits. ${state.isCut ? `Only the first ${count(state.names.length)} names are listed.` : nothing}
    </p>
    ${rows.length ? table(COLUMNS, rows.map(cells)) : left ? nothing : empty("No task has completed yet.")}
    ${state.isReading ? loading() : left ? showMore(read, `${count(left)} more names have not been sampled.`) : nothing}
  `;
}

function cells({ name, samples, known, ratio }) {
  const figure = ({ size, median, longest, link }) =>
    size
      ? html`<a href=${link} title="The longest took ${duration(longest)}.">${duration(median)}</a>
          <div><small>${count(size)} sampled</small></div>`
      : "–";
  return [
    html`<a data-row href=${address("tasks", { name: utf8(name) })}>${shownText(name)}</a>`,
    change(ratio, known),
    ...samples.map(figure),
  ];
}

function change(ratio, known) {
  if (ratio === null) return html`<span class="note">nothing to compare</span>`;
  if (ratio < NOTABLE && ratio > 1 / NOTABLE) return html`<span class="note">about the same</span>`;
  const [shorter, longer] = [known[0].median, known.at(-1).median].sort((a, b) => a - b);
  const factor = `${(longer / Math.max(1, shorter)).toFixed(1)} ×`;
  return ratio > 1 ? badge(`${factor} slower`, "bad") : badge(`${factor} faster`, "good");
}

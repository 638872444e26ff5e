// How much this member does and how long it takes, from its /metrics, while the view is open.

import { html, svg } from "./lit-html.js";
import { tell } from "./commands.js";
import { every } from "./screen.js";
import { count, size } from "./format.js";

const MILLISECONDS = 3000;
const POINTS = 200; // ten minutes
const HEIGHT = 40;

const REQUEST = "etcd_server_request_duration_seconds";
const FSYNC = "etcd_disk_wal_fsync_duration_seconds";
const ROUND_TRIP = "etcd_network_peer_round_trip_time_seconds";
const CPU = "process_cpu_seconds_total";
const MEMORY = "process_resident_memory_bytes";
const LINE = new RegExp(
  `^((?:${REQUEST}|${FSYNC}|${ROUND_TRIP})_(?:count|bucket)|${CPU}|${MEMORY})(?:{(.*)})? (\\S+)$`,
  "gm",
);

const isRead = (labels) => /type="(Range|ReadonlyTxn)"/.test(labels);
const isWrite = (labels) => /type="(Put|Txn|DeleteRange)"/.test(labels);

/** of: a number from two samples, or null where nothing has happened between them. */
const PLOTS = [
  { name: "Writes", of: (step) => step.rate(`${REQUEST}_count`, isWrite), shown: perSecond },
  { name: "A write takes", of: (step) => step.quantile(REQUEST, isWrite), shown: duration },
  { name: "Reads", of: (step) => step.rate(`${REQUEST}_count`, isRead), shown: perSecond },
  { name: "A read takes", of: (step) => step.quantile(REQUEST, isRead), shown: duration },
  { name: "Writing to disk takes", of: (step) => step.quantile(FSYNC), shown: duration },
  { name: "A call to another member takes", of: (step) => step.quantile(ROUND_TRIP), shown: duration },
  { name: "Processor", of: (step) => step.rate(CPU), shown: (value) => `${Math.round(value * 100)} % of a core` },
  { name: "Memory", of: (step) => step.now(MEMORY), shown: size },
];

export const title = "Rates";

let last = null;
const points = PLOTS.map(() => []);

export async function open(_, signal) {
  tell(`curl -s ${location.origin}/metrics`);
  last = null; // what was between this visit and the one before is no step
  await every(MILLISECONDS, signal, async () => {
    const response = await fetch("../metrics", { signal });
    if (!response.ok) throw new Error(`/metrics: ${response.statusText}`);
    const sample = { at: performance.now() / 1000, lines: parsed(await response.text()) };
    if (last) add(new Step(last, sample));
    last = sample;
  });
}

function add(step) {
  PLOTS.forEach(({ of }, at) => {
    points[at].push(of(step));
    if (points[at].length > POINTS) points[at].shift();
  });
}

function parsed(text) {
  return Array.from(text.matchAll(LINE), ([, name, labels = "", value]) => ({ name, labels, value: Number(value) }));
}

class Step {
  constructor(before, after) {
    this.before = before;
    this.after = after;
  }

  rate(name, isMeant) {
    const grown = sum(this.after.lines, name, isMeant) - sum(this.before.lines, name, isMeant);
    return Math.max(0, grown) / (this.after.at - this.before.at); // a member that was restarted begins at 0
  }

  now(name) {
    return sum(this.after.lines, name);
  }

  /** How long the slowest of a hundred took, at most: the bound of its bucket. */
  quantile(name, isMeant = () => true) {
    const counts = new Map();
    for (const [lines, sign] of [
      [this.before.lines, -1],
      [this.after.lines, 1],
    ]) {
      for (const line of lines) {
        if (line.name !== `${name}_bucket` || !isMeant(line.labels)) continue;
        const bound = Number(/le="([^"]*)"/.exec(line.labels)[1].replace("+Inf", "Infinity"));
        counts.set(bound, (counts.get(bound) ?? 0) + sign * line.value);
      }
    }
    const all = counts.get(Infinity) ?? 0;
    const bounds = [...counts.keys()].sort((a, b) => a - b);
    const found = bounds.find((bound) => counts.get(bound) >= 0.99 * all);
    return all <= 0 ? null : found === Infinity ? bounds.at(-2) : found;
  }
}

function sum(lines, name, isMeant = () => true) {
  return lines.reduce((total, line) => (line.name === name && isMeant(line.labels) ? total + line.value : total), 0);
}

function perSecond(value) {
  return `${value < 10 ? value.toFixed(1) : count(Math.round(value))}/s`;
}

function duration(seconds) {
  return seconds < 1 ? `up to ${Number((seconds * 1000).toPrecision(2))} ms` : `up to ${seconds.toPrecision(2)} s`;
}

export function page() {
  return html`
    <div class="plots">${PLOTS.map(plot)}</div>
    <p class="note">
      Of this member, for the last ten minutes that this view was open. How long something takes is that of 99 out of
      100.
    </p>
  `;
}

function plot({ name, shown }, at) {
  const values = points[at];
  const newest = values.at(-1) ?? null;
  const most = Math.max(...values.filter((value) => value !== null), Number.MIN_VALUE);
  const top =
    values.length > 1 && most > Number.MIN_VALUE ? `the most: ${shown(most).replace("up to ", "")}` : "\u00a0";
  const dots = values.map((value, x) =>
    value === null ? null : [x + POINTS - values.length, HEIGHT * (1 - value / most)],
  );
  return html`<figure class="panel">
    <figcaption>${name}<b>${newest === null ? "–" : shown(newest)}</b></figcaption>
    <svg viewBox="0 -2 ${POINTS} ${HEIGHT + 4}" preserveAspectRatio="none" role="img" aria-label="${name} over time">
      ${svg`<path d=${pathOf(dots)} />`}
    </svg>
    <small>${top}</small>
  </figure>`;
}

/** A gap in the values is one in the line. */
function pathOf(dots) {
  return (
    dots.map((dot, at) => (dot ? `${dots[at - 1] ? "L" : "M"}${dot[0]} ${dot[1].toFixed(1)}` : "")).join("") || "M0 0"
  );
}

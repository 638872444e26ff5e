// The Metrics view: this member's throughput, latency and resource use, polled from /metrics while the view is open.

import { html, svg } from "../lit-html.js";
import { readMetrics } from "../lib/api.js";
import { record } from "../lib/commands.js";
import { every } from "../lib/screen.js";
import { count, size } from "../lib/format.js";

const POLL_MS = 3000;
const POINTS = 200; // ten minutes
const POINTS_MIN = 20; // the time axis starts at one minute and grows with the data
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
const isWrite = (labels) => /type="(Put|Txn|DeleteRange|Keys|Task|Ack|LeaseGrant|LeaseRevoke)"/.test(labels);

/** of: computes a value from two consecutive samples, or null if there were no events between them. */
const PLOTS = [
  { name: "Writes", of: (step) => step.rate(`${REQUEST}_count`, isWrite), shown: perSecond },
  { name: "Write latency, p99", of: (step) => step.quantile(REQUEST, isWrite), shown: duration },
  { name: "Reads", of: (step) => step.rate(`${REQUEST}_count`, isRead), shown: perSecond },
  { name: "Read latency, p99", of: (step) => step.quantile(REQUEST, isRead), shown: duration },
  { name: "WAL fsync, p99", of: (step) => step.quantile(FSYNC), shown: duration },
  { name: "Peer round trip, p99", of: (step) => step.quantile(ROUND_TRIP), shown: duration },
  { name: "CPU", of: (step) => step.rate(CPU), shown: (value) => `${Math.round(value * 100)}% of a core` },
  { name: "Memory", of: (step) => step.now(MEMORY), shown: size },
];

export const title = "Metrics";

let last = null;
const points = PLOTS.map(() => []);

export async function open(_, signal) {
  record(`curl -s ${location.origin}/metrics`);
  if (last) points.forEach((values) => values.push(null)); // a gap, so that an old value is not shown as current
  last = null; // do not compute a rate across the time in which the view was closed
  await every(POLL_MS, signal, async () => {
    const lines = parsed(await readMetrics(signal));
    const sample = { at: performance.now() / 1000, lines };
    if (last) add(new Step(last, sample));
    last = sample;
  });
}

function add(step) {
  PLOTS.forEach(({ of }, at) => {
    points[at].push(of(step));
    while (points[at].length > POINTS) points[at].shift();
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
    return Math.max(0, grown) / (this.after.at - this.before.at); // counters reset when the member restarts
  }

  now(name) {
    return sum(this.after.lines, name);
  }

  /** Return the upper bound of the bucket that contains the 99th percentile. */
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
  return seconds < 1 ? `≤ ${Number((seconds * 1000).toPrecision(2))} ms` : `≤ ${seconds.toPrecision(2)} s`;
}

export function view() {
  return html`
    <h1>Metrics of this member <small>sampled every 3 s while this view is open, for up to 10 minutes</small></h1>
    <div class="plots">${PLOTS.map(plot)}</div>
  `;
}

function plot({ name, shown }, at) {
  const values = points[at];
  const newest = values.at(-1) ?? null;
  const most = Math.max(...values.filter((value) => value !== null), Number.MIN_VALUE);
  const top = values.length > 1 && most > Number.MIN_VALUE ? `peak ${shown(most).replace("≤ ", "")}` : "\u00a0";
  const step = POINTS / Math.max(values.length - 1, POINTS_MIN);
  const dots = values.map((value, x) =>
    value === null ? null : [POINTS - (values.length - 1 - x) * step, HEIGHT * (1 - value / most)],
  );
  return html`<figure class="panel">
    <figcaption>${name}<b>${newest === null ? "–" : shown(newest)}</b></figcaption>
    <svg viewBox="0 -2 ${POINTS} ${HEIGHT + 4}" preserveAspectRatio="none" role="img" aria-label="${name} over time">
      ${svg`<path d=${pathOf(dots)} />`}
    </svg>
    <small>${top}</small>
  </figure>`;
}

/** Return the SVG path. Missing values leave a gap, and an isolated value is drawn as a dot. */
function pathOf(dots) {
  return (
    dots.map((dot, at) => (dot ? `${dots[at - 1] ? "L" : "M"}${dot[0]} ${dot[1].toFixed(1)}h0` : "")).join("") || "M0 0"
  );
}

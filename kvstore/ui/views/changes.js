// The Changes view: every change between two points in time, or the diff between them. An open-ended list is live.

import { html, nothing } from "../lit-html.js";
import { currentRevision, keyValue, stream } from "../lib/api.js";
import { escaped, wanted } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, id, interval, milliseconds, relativeTime, shown } from "../lib/format.js";
import { checkRevisions, encodeRange, rangesOf, readChanges, readDifferences, spansInternal } from "../lib/history.js";
import { button } from "../lib/presses.js";
import { isInternal, topicOf } from "../lib/reserved.js";
import { address, every, staleness, update } from "../lib/screen.js";
import { preview } from "../components/content.js";
import { Difference } from "../components/difference.js";
import { Timeline } from "../components/timeline.js";
import { asOf, badge, empty, keyLink, loading, showMore, table, tabs } from "../components/widgets.js";

const PAGE = 100;
const LIVE_ROWS_MAX = 500;
const POLL_MS = 2000;
const COLUMNS = { Time: "fit", Revision: "fit number", User: "fit", Key: "key", Value: "mono wide", "": "actions" };

export const title = "Changes";

const opened = {}; // the URL parameters, as bytes: {in: prefix, key, from, to, show, internal}
const list = { rows: [], more: false, isDone: false, isLive: false, isPaused: false };
const from = new Timeline("From", (revision) => visit({ from: revision ?? undefined }), true);
const to = new Timeline("To", (revision) => visit({ to: revision ?? undefined }));
let reading = new AbortController();
let leaving = null;

const isDiff = () => opened.show === "diff";
const canHideInternal = () => opened.key === undefined && spansInternal(opened.in);
const ranges = (withInternal = Boolean(opened.internal)) =>
  opened.key === undefined ? rangesOf(opened.in, withInternal) : [[opened.key, ""]];
const link = (parameters) => address("changes", { ...opened, ...parameters });

export async function open(query, signal) {
  checkRevisions(query.from, query.to);
  leaving = signal;
  signal.addEventListener("abort", () => reading.abort());
  for (const name of ["in", "key", "from", "to", "show", "internal"]) opened[name] = query[name];
  opened.in ??= "";
  recordCommand();
  reload();
}

function visit(parameters) {
  location.hash = link(parameters);
}

function recordCommand() {
  const { key, in: prefix, from: first, to: last } = opened;
  const isAll = key === undefined && !prefix;
  const options = [
    ...(key === undefined && prefix ? ["--prefix"] : []),
    ...(isDiff() ? ["--from", first ?? "1"] : first ? ["--from", String(BigInt(first) + 1n)] : []),
    ...(last ? ["--to", last] : []),
  ];
  const subcommand = isDiff() ? ["diff"] : ["log", "--reverse", "--limit", String(PAGE)];
  record(kvctl(["history", ...subcommand, ...options], ...(isAll ? [] : [key ?? prefix])));
}

function reload() {
  reading.abort();
  if (leaving.aborted) return;
  reading = new AbortController();
  const { signal } = reading;
  Object.assign(list, { rows: [], more: false, isDone: false, isLive: false, isPaused: false });
  update();
  let follow = null;
  every(POLL_MS, signal, async () => {
    // This also detects a hung member, whose stream would only look idle.
    const revision = await currentRevision(signal);
    await Promise.all([from.show(opened.from ?? null, signal), to.show(opened.to ?? null, signal)]);
    if (!list.isDone) {
      const newest = await nextPage();
      Object.assign(list, { isDone: true, isLive: !isDiff() && !opened.to, readAt: Date.now() });
      if (list.isLive) follow = follower(newest ?? revision, signal);
    }
    follow?.();
  });
}

const nextPage = () => (isDiff() ? nextDifferences(reading.signal) : nextChanges(reading.signal));

/** Append the next page of changes, newest first. Returns the newest revision that was searched. */
async function nextChanges(signal) {
  const last = list.rows.at(-1);
  const request = {
    backwards: true,
    limit: PAGE,
    to_revision: opened.to ?? 0,
    from_revision: opened.from ? String(BigInt(opened.from) + 1n) : 0,
    ...(last ? { after: { revision: last.kv.mod_revision, sub: last.sub } } : {}),
  };
  const { changes, revision } = await readChanges(ranges(), request, signal);
  list.rows.push(...changes.map(changeOf));
  list.more = changes.length === PAGE;
  return revision;
}

async function nextDifferences(signal) {
  const last = list.rows.at(-1);
  const request = { from_revision: opened.from ?? 1, to_revision: opened.to ?? 0, limit: PAGE };
  const { differences, more } = await readDifferences(ranges(), last ? `${last.key}\0` : "", request, signal);
  const decoded = (kv) => (kv ? keyValue(kv) : null);
  list.rows.push(
    ...differences.map((one) => new Difference(decoded(one.before), decoded(one.after), one.before_ttl_ms)),
  );
  list.more = more;
}

/**
 * Return a function that keeps a stream of live changes open, and throws its errors. One stream covers all keys and is
 * filtered here, because a browser has only six connections.
 */
function follower(newest, signal) {
  let next = BigInt(newest) + 1n;
  const hidesInternal = canHideInternal() && !opened.internal;
  const read = async () => {
    const request = { ...encodeRange(ranges(true)[0]), from_revision: String(next) };
    for await (const { changes = [], revision } of stream("history/follow", request, signal)) {
      if (revision) next = BigInt(revision) + 1n;
      if (list.isPaused) continue;
      const rows = changes.map(changeOf).filter(({ kv }) => !(hidesInternal && isInternal(kv.key)));
      if (!rows.length) continue;
      list.rows.unshift(...rows.slice(-LIVE_ROWS_MAX).reverse());
      if (list.rows.length > LIVE_ROWS_MAX) {
        list.rows.length = LIVE_ROWS_MAX;
        list.more = true;
      }
      update();
    }
  };
  let [following, failure] = [null, null];
  return () => {
    const error = failure;
    failure = null;
    following ??= read()
      .catch((found) => (failure = found))
      .finally(() => (following = null));
    if (error) throw error;
  };
}

function changeOf({ event, time, user, member, request_id: request, sub = 0, ttl_changes: ttlChanges = [] }) {
  const at = Number(time ?? 0) && milliseconds(time); // 0 if the time is unknown
  const removal = event.expired ? ["expired", "warn"] : event.type === "DELETE" ? ["deleted", "bad"] : null;
  return { removal, kv: keyValue(event.kv), ttl: event.ttl_ms, ttlChanges, at, user, member, request, sub };
}

function ttlNotes({ ttl, ttlChanges }) {
  const note = (text) => html`<div class="note">TTL ${text}</div>`;
  const later = ({ ttl_ms: set, user, time = 0, follows_gap: gap }) =>
    html`${gap ? "[...] " : nothing}${set ? `set to ${interval(Number(set))}` : "removed"}
    ${user ? html`by <bdi>${user}</bdi>` : nothing} ${relativeTime(milliseconds(time))}`;
  return [...(ttl ? [interval(Number(ttl))] : []), ...ttlChanges.map(later)].map(note);
}

export function view() {
  const topic = topicOf(opened.key ?? opened.in);
  return html`
    ${topic === null ? nothing : html`<h1>Messages of topic <bdi>${shown(topic)}</bdi></h1>`}
    <div class="timelines">${from.view(ranges())} ${to.view(ranges())}</div>
    <div class="bar">
      ${tabs("Display", [
        ["All changes", link({ show: undefined }), !isDiff()],
        ["Diff", link({ show: "diff" }), isDiff()],
      ])}
      <form class="where" autocomplete="off" @submit=${onPrefix}>
        <input
          name="prefix"
          aria-label="Key prefix"
          placeholder="Filter by key prefix"
          spellcheck="false"
          value=${escaped(opened.key ?? opened.in)}
        />
      </form>
      ${canHideInternal() ? internalSwitch() : nothing} ${list.isLive && !staleness() ? liveButton() : nothing}
      ${list.isDone && isDiff() && !opened.to ? asOf(list.readAt, reload) : nothing}
    </div>
    ${rows()} ${ending()}
  `;
}

function onPrefix(event) {
  event.preventDefault();
  visit({ key: undefined, in: wanted(new FormData(event.target).get("prefix")) });
}

function internalSwitch() {
  const toggle = ({ target }) => visit({ internal: target.checked ? "1" : undefined });
  return html`<label class="check" title="Topic messages, consumer offsets and other keys below kvstore/">
    <input type="checkbox" name="internal" .checked=${Boolean(opened.internal)} @change=${toggle} />
    Show internal keys
  </label>`;
}

/** A paused list drops new changes, so resuming reloads it. */
function liveButton() {
  if (list.isPaused) return button("Resume", reload);
  return html`<button title="Pause live updates" @click=${() => ((list.isPaused = true), update())}>
    <span class="dot">●</span> Live
  </button>`;
}

function rows() {
  if (!list.rows.length) return nothing;
  if (!isDiff()) return table(COLUMNS, list.rows.map(cells));
  return list.rows.map((one) => one.view(opened.to, link({ in: "", key: one.key, show: undefined })));
}

function cells(change) {
  const { removal, kv, at, user, member, request } = change;
  const { key, mod_revision: revision } = kv;
  const origin = `via member ${id(member ?? 0)}${request ? `, request ${request}` : ""}`;
  const diff = address("changes", { key, from: BigInt(revision) - 1n, to: revision, show: "diff" });
  change.preview ??= removal ? badge(...removal) : kv.erased ? badge("erased", "bad") : preview(key, kv.value);
  return [
    at ? relativeTime(at) : "unknown",
    count(revision),
    html`<bdi title=${origin}>${user || "–"}</bdi>`,
    keyLink(key, revision),
    [change.preview, ttlNotes(change)],
    html`<a href=${diff}>Diff</a>`,
  ];
}

function ending() {
  if (!list.isDone) return loading();
  const text = isDiff() ? "TTLs are not compared." : "Changes of a TTL alone appear only after a reload.";
  const note = isDiff() || !opened.to ? html`<p class="note">${text}</p>` : nothing;
  if (list.more || list.rows.length) return [list.more ? showMore(nextPage) : nothing, note];
  return empty(isDiff() ? "No values differ. TTLs are not compared." : "No changes in this period.");
}

// The Quotas view: the limits of prefixes, users and topics, with their usage.

import { html, nothing } from "../lit-html.js";
import { call } from "../lib/api.js";
import { escaped, fromBase64, toBase64, utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { count, interval, keyName, shownText, size } from "../lib/format.js";
import { mayAdminister } from "../lib/permissions.js";
import { confirmButton, pressed } from "../lib/presses.js";
import { address, every } from "../lib/screen.js";
import { perform } from "../lib/writes.js";
import { badge, empty, loading, matches, readOnly, searchField, table } from "../components/widgets.js";

const POLL_MS = 3000;
const NEARLY_FULL = 0.8; // as in the alert
const MIB = 1024 * 1024;
const PREFIX_COLUMNS = { Prefix: "name", Size: "", Keys: "", "Refused writes": "number", "": "actions" };
const USER_COLUMNS = { User: "name", "Requests/s": "", Watches: "", "Rate limited": "number", "": "actions" };
const TOPIC_COLUMNS = { Topic: "name", "Maximum age": "", "Maximum size": "", "Maximum messages": "" };

export const title = "Quotas";

let quotas = null;

export async function open(_, signal) {
  quotas = null;
  record(kvctl(["quota", "list", "-w", "table"]));
  await every(POLL_MS, signal, () => read(signal));
}

async function read(signal) {
  quotas = await call("quotas", {}, signal);
}

export function view() {
  if (quotas === null) return loading();
  const prefixes = (quotas.prefixes ?? [])
    .map((quota, at) => ({ ...quota, refusals: quotas.refusals[at] }))
    .filter(({ prefix }) => matches(escaped(fromBase64(prefix))));
  const users = (quotas.users ?? []).filter(({ user }) => matches(user));
  const topics = (quotas.topics ?? []).filter(({ topic }) => matches(topic));
  return html`
    <div class="bar">
      <h1>Quotas</h1>
      ${searchField("Search by prefix, user or topic")}
    </div>
    <div class="bar">
      <h2>Prefixes</h2>
      ${mayAdminister() ? prefixForm() : readOnly("quotas")}
    </div>
    ${prefixes.length ? table(PREFIX_COLUMNS, prefixes.map(prefixCells)) : empty("No prefix has a quota.")}
    <div class="bar">
      <h2>Users</h2>
      ${mayAdminister() ? userForm() : nothing}
    </div>
    ${users.length ? table(USER_COLUMNS, users.map(userCells)) : empty("No user has a quota.")}
    <p class="note">
      An empty field keeps the limit, and 0 means no limit. Finished is the MiB that the finished tasks under a prefix
      of queues may keep. Each member limits users by itself, and the usage of users is that of this member. Refused
      writes are counted since this member started.
    </p>
    ${topics.length ? [html`<h2 class="section">Topic limits</h2>`, table(TOPIC_COLUMNS, topics.map(topicCells))] : nothing}
  `;
}

function limitField(name, label) {
  return html`<input name=${name} type="number" min="0" max="4294967295" aria-label=${label} placeholder=${label} />`;
}

function prefixCells(quota) {
  const prefix = fromBase64(quota.prefix);
  const isCounting = "uncounted" in quota;
  return [
    html`<a class="mono" data-row href=${address("keys", { in: prefix })}>${prefix ? keyName(prefix) : "all keys"}</a>
      ${isCounting ? badge("counting", "active") : nothing}`,
    [usage(quota.used_bytes, quota.max_bytes, size), backlog(quota), finished(quota)],
    usage(quota.used_keys, quota.max_keys, count),
    Number(quota.refusals) ? badge(count(quota.refusals), "bad") : "0",
    removeButton(prefix ? keyName(prefix) : "all keys", { prefix: quota.prefix ?? "" }, ["--prefix", quoted(prefix)]),
  ];
}

function backlog({ backlog_bytes: used, max_bytes: limit }) {
  if (!used) return nothing;
  return html`<div title="Unread messages or unfinished tasks">
    ${usage(used, limit, size)} <small>backlog</small>
  </div>`;
}

/** Finished tasks are pruned down to their limit, so reaching it is no reason for a warning. */
function finished({ finished_bytes: used = 0, max_finished_bytes: limit = 0 }) {
  if (!Number(used) && !Number(limit)) return nothing;
  return html`<div>${size(used)} ${Number(limit) ? `of ${size(limit)}` : nothing} <small>finished tasks</small></div>`;
}

function topicCells({ topic, max_age_ms: age, max_bytes: bytes, max_messages: messages, keep_keys }) {
  const limit = (value, show) => (Number(value) ? show(Number(value)) : "no limit");
  const name = keep_keys ? html`${shownText(topic)} <small>keeps its keys</small>` : shownText(topic);
  return [name, limit(age, interval), limit(bytes, size), limit(messages, count)];
}

function userCells({ user, max_requests_per_second: rate = 0, watches, max_watches, rate_limited = 0 }) {
  return [
    user === "*" ? html`* <small>everyone else, except root</small>` : shownText(user),
    rate ? count(rate) : "no limit",
    usage(watches, max_watches, count),
    count(rate_limited),
    removeButton(shownText(user), { user }, ["--for-user", quoted(utf8(user))]),
  ];
}

function usage(used = 0, limit = 0, show) {
  if (!Number(limit)) return html`${show(used)} <small>no limit</small>`;
  const share = Number(used) / Number(limit);
  const tone = share >= 1 ? "bad" : share > NEARLY_FULL ? "warn" : "";
  return html`<progress class=${tone} value=${Math.min(1, share)}></progress> ${show(used)} of ${show(limit)}
    ${share >= 1 ? badge("full", "bad") : nothing}`;
}

function prefixForm() {
  return html`<form class="inline quota" autocomplete="off" @submit=${pressed(setPrefix)}>
    <input name="subject" aria-label="Prefix" placeholder="Prefix" required />
    ${limitField("mebibytes", "MiB")} ${limitField("keys", "Keys")} ${limitField("finished", "Finished")}
    <button>Set quota</button>
  </form>`;
}

function userForm() {
  return html`<form class="inline quota" autocomplete="off" @submit=${pressed(setUser)}>
    <input name="subject" aria-label="User" placeholder="User or *" required />
    ${limitField("rate", "Requests/s")} ${limitField("watches", "Watches")}
    <button>Set quota</button>
  </form>`;
}

function removeButton(subject, request, options) {
  if (!mayAdminister()) return nothing;
  const remove = () => perform("quotas/remove", request, kvctl(["quota", "remove", ...options]), read);
  return confirmButton("Remove", html`Remove the quota of <b>${subject}</b>?`, "Remove this quota", remove);
}

function setPrefix(form) {
  const { subject, mebibytes, keys, finished } = Object.fromEntries(new FormData(form));
  const prefix = utf8(subject);
  const limits = [
    ["max_bytes", "--max-bytes", mebibytes && String(mebibytes * MIB)],
    ["max_keys", "--max-keys", keys],
    ["max_finished_bytes", "--max-finished-bytes", finished && String(finished * MIB)],
  ];
  return set("prefix", toBase64(prefix), ["--prefix", quoted(prefix)], limits);
}

function setUser(form) {
  const { subject, rate, watches } = Object.fromEntries(new FormData(form));
  const limits = [
    ["max_requests_per_second", "--max-rate", rate],
    ["max_watches", "--max-watches", watches],
  ];
  return set("user", subject, ["--for-user", quoted(utf8(subject))], limits);
}

/** limits: [field, flag, value] for each limit. Those whose value is empty are left as they are. */
function set(kind, subject, options, limits) {
  const given = limits.filter(([, , value]) => value !== "");
  const quota = { [kind]: subject, ...Object.fromEntries(given.map(([field, , value]) => [field, value])) };
  const command = kvctl(["quota", "set", ...options, ...given.flatMap(([, flag, value]) => [flag, value])]);
  return perform("quotas/set", { [kind]: quota }, command, read);
}

// What has changed between two points, and by whom; up to now, it goes on with every new change.

import { html, nothing } from "./lit-html.js";
import { keyValue, prefixed, stream } from "./api.js";
import { beginning, escaped, toBase64, wanted } from "./bytes.js";
import { kvctl, tell } from "./commands.js";
import { address, attempt, every, update } from "./screen.js";
import { ago, count, id, keyName, milliseconds, moment, shown, size } from "./format.js";
import { Timeline } from "./timeline.js";

const PAGE = 100;
const LIVE_MAX = 500; // rows, while new ones come
const SHOWN = 300; // bytes of a value
const RETRY = 1000; // milliseconds

export const title = "Changes";

const opened = {}; // the parameters: {in: prefix, key, from, to, show}, all bytes
const list = { rows: [], more: false, isDone: false, isLive: false, isPaused: false };
const from = new Timeline("From", (revision) => visit({ from: revision ?? undefined }), true);
const to = new Timeline("To", (revision) => visit({ to: revision ?? undefined }));
let leaving = null;

const isDiff = () => opened.show === "diff";
const where = () => (opened.key === undefined ? prefixed(opened.in) : { key: toBase64(opened.key) });

export async function open(query, signal) {
  leaving = signal;
  for (const name of ["in", "key", "from", "to", "show"]) opened[name] = query[name];
  opened.in ??= "";
  Object.assign(list, { rows: [], more: false, isDone: false, isLive: false, isPaused: false });
  tellCommand();
  update();
  await Promise.all([from.show(opened.from ?? null, signal), to.show(opened.to ?? null, signal), read(signal)]);
}

function visit(parameters) {
  location.hash = address("changes", { ...opened, ...parameters });
}

function tellCommand() {
  const { key, in: prefix, from: first, to: last } = opened;
  const isAll = key === undefined && !prefix;
  const options = [
    ...(key === undefined && prefix ? ["--prefix"] : []),
    ...(isDiff() ? ["--from", first ?? "1"] : first ? ["--from", String(BigInt(first) + 1n)] : []),
    ...(last ? ["--to", last] : []),
  ];
  const verb = isDiff() ? ["diff"] : ["log", "--reverse", "--limit", String(PAGE)];
  tell(kvctl(["history", ...verb, ...options], ...(isAll ? [] : [key ?? prefix])));
}

async function read(signal) {
  const newest = isDiff() ? await readDifferences(signal) : await readChanges(signal);
  Object.assign(list, { isDone: true, isLive: !isDiff() && !opened.to });
  update();
  if (list.isLive) follow(newest, signal);
}

/** The next page, newest first. Returns the newest revision that it means. */
async function readChanges(signal) {
  const last = list.rows.at(-1);
  const request = {
    ...where(),
    backwards: true,
    limit: PAGE,
    to_revision: opened.to ?? 0,
    from_revision: opened.from ? String(BigInt(opened.from) + 1n) : 0,
    ...(last ? { after: { revision: last.kv.mod_revision, sub: last.sub } } : {}),
  };
  let newest;
  let found = 0;
  for await (const { changes = [], last_revision: revision } of stream("history/read", request, signal)) {
    list.rows.push(...changes.map(changeRow));
    found += changes.length;
    newest ??= revision;
    update();
  }
  list.more = found === PAGE;
  return newest;
}

async function readDifferences(signal) {
  const last = list.rows.at(-1);
  const request = {
    ...where(),
    ...(last ? { key: toBase64(`${last.key}\0`) } : {}),
    from_revision: opened.from ?? 1,
    to_revision: opened.to ?? 0,
    limit: PAGE,
  };
  for await (const { differences = [], more = false } of stream("history/diff", request, signal)) {
    for (const { before, after } of differences) {
      const kvs = [before, after].map((kv) => kv && keyValue(kv));
      list.rows.push({ key: (kvs[0] ?? kvs[1]).key, before: kvs[0], after: kvs[1] });
    }
    list.more = more;
    update();
  }
}

function follow(newest, signal) {
  let next = BigInt(newest) + 1n;
  every(RETRY, signal, async () => {
    const request = { ...where(), from_revision: String(next) };
    for await (const { changes = [], revision } of stream("history/follow", request, signal)) {
      if (revision) next = BigInt(revision) + 1n;
      if (!changes.length || list.isPaused) continue;
      list.rows.unshift(...changes.slice(-LIVE_MAX).map(changeRow).reverse());
      if (list.rows.length > LIVE_MAX) {
        list.rows.length = LIVE_MAX;
        list.more = true;
      }
      update();
    }
  });
}

function changeRow({ event, time, user, member, request_id: request, sub = 0 }) {
  const at = Number(time ?? 0) && milliseconds(time); // 0: nobody knows
  return { isDelete: event.type === "DELETE", kv: keyValue(event.kv), at, user, member, request, sub };
}

export function page() {
  const prefix = opened.key ?? opened.in;
  return html`
    ${from.template(prefix)} ${to.template(prefix)}
    <div class="bar">
      <form class="where" @submit=${onWhere}>
        <input
          name="prefix"
          aria-label="Keys that begin with"
          placeholder="All keys, or what they begin with"
          spellcheck="false"
          .value=${escaped(prefix)}
        />
      </form>
      <a
        class="button"
        aria-current=${isDiff() ? nothing : "true"}
        href=${address("changes", { ...opened, show: undefined })}
      >
        Every change
      </a>
      <a
        class="button"
        aria-current=${isDiff() ? "true" : nothing}
        href=${address("changes", { ...opened, show: "diff" })}
      >
        Difference
      </a>
      ${
        list.isLive
          ? html`<button class="live" @click=${pause}>
              ${list.isPaused ? "▶ Go on" : html`<span class="dot">●</span> Live`}
            </button>`
          : nothing
      }
    </div>
    ${isDiff() ? differences() : changes()} ${ending()}
  `;
}

function onWhere(event) {
  event.preventDefault();
  visit({ key: undefined, in: wanted(new FormData(event.target).get("prefix")) });
}

/** While it is paused, changes are left out; then all is read again. */
function pause() {
  if (list.isPaused) attempt(() => open(opened, leaving));
  else list.isPaused = true;
  update();
}

function changes() {
  if (!list.rows.length) return nothing;
  return html`<table class="cards">
    <thead>
      <tr>
        <th>When</th>
        <th>Who</th>
        <th>Key</th>
        <th>Value</th>
      </tr>
    </thead>
    <tbody>
      ${list.rows.map(
        ({ isDelete, kv, at, user, member, request }) =>
          html`<tr>
            <td data-label="When">
              ${at ? html`<time title=${moment(at)}>${ago(at)}</time>` : "?"}<small>${count(kv.mod_revision)}</small>
            </td>
            <td data-label="Who" title="through member ${id(member ?? 0)}${request ? `, request ${request}` : ""}">
              ${user ? html`<bdi>${user}</bdi>` : "–"}
            </td>
            <td data-label="Key" class="mono"><a href=${placeOf(kv.key, kv.mod_revision)}>${keyName(kv.key)}</a></td>
            <td data-label="Value" class="mono">
              ${isDelete ? html`<i class="removed">deleted</i>` : short(kv.value)}
            </td>
          </tr>`,
      )}
    </tbody>
  </table>`;
}

function differences() {
  if (!list.rows.length) return nothing;
  return html`<table class="cards">
    <thead>
      <tr>
        <th>Key</th>
        <th>Before</th>
        <th>After</th>
        <th></th>
      </tr>
    </thead>
    <tbody>
      ${list.rows.map(
        ({ key, before, after }) =>
          html`<tr>
            <td data-label="Key" class="mono"><a href=${placeOf(key, opened.to)}>${keyName(key)}</a></td>
            <td data-label="Before" class="mono removed">${before ? short(before.value) : html`<i>none</i>`}</td>
            <td data-label="After" class="mono added">${after ? short(after.value) : html`<i>none</i>`}</td>
            <td><a href=${address("changes", { ...opened, in: "", key, show: undefined })}>by whom?</a></td>
          </tr>`,
      )}
    </tbody>
  </table>`;
}

function placeOf(key, at) {
  return address("keys", { in: key.slice(0, key.lastIndexOf("/") + 1), key, at });
}

function short(value) {
  if (!value) return html`<i>empty</i>`;
  const rest = value.length > SHOWN ? html` … <small>${size(value.length)}</small>` : nothing;
  return html`<span class="text">${shown(beginning(value, SHOWN), "\n\t")}</span>${rest}`;
}

function ending() {
  if (!list.isDone) return html`<p class="note">Reading …</p>`;
  const readOn = isDiff() ? readDifferences : readChanges;
  if (list.more) return html`<p><button @click=${() => attempt(() => readOn(leaving))}>Show more</button></p>`;
  return list.rows.length ? nothing : html`<p class="note">Nothing has changed there in this time.</p>`;
}

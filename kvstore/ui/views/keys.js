// The Keys view: the keys as a tree, now or at a past revision, and the value of the selected key.

import { html, nothing } from "../lit-html.js";
import { session } from "../lib/api.js";
import { wanted } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, keyName } from "../lib/format.js";
import { rangesOf } from "../lib/history.js";
import { mayWriteUnder } from "../lib/permissions.js";
import { address, attempt, update } from "../lib/screen.js";
import { countFolders, readLevel, search } from "../lib/tree.js";
import { Timeline } from "../components/timeline.js";
import * as value from "../components/value.js";
import { empty, loading, showMore } from "../components/widgets.js";

const FOUND_MAX = 500;
const DEBOUNCE_MS = 200;

export const title = "Keys";

const timeline = new Timeline("As of", (revision) => visit({ at: revision ?? undefined }));
const opened = {}; // the URL parameters, as bytes: {in: folder, key, at}
const list = { rows: [], next: null, begins: "", looked: null, isDone: false };
let reading = new AbortController(); // aborts the requests that fill the list
let timer = 0;

const point = () => (opened.at ? { revision: opened.at } : null);

export async function open(query, signal) {
  const isOtherKey = query.key !== opened.key; // otherwise the user has returned to the view or reloaded it
  const isSameList = isOtherKey && list.isDone && (query.in ?? "") === opened.in && query.at === opened.at;
  signal.addEventListener("abort", () => reading.abort());
  Object.assign(opened, { in: query.in ?? "", key: query.key, at: query.at });
  const jobs = [timeline.show(query.at ?? null, signal)];
  if (!isSameList) {
    document.querySelector("[role=search]")?.reset();
    jobs.push(readFrom(""));
  }
  await Promise.all([...jobs, value.open(query.key, point(), signal)]);
}

/** Reload the list after a write, and leave the write's command in the footer. */
function refresh() {
  return attempt(() => readFrom(list.begins, false));
}

function visit(parameters) {
  location.hash = address("keys", { ...opened, ...parameters });
}

function recordList() {
  const prefix = opened.in + list.begins;
  const mayReadAll = ["", "root"].includes(session.user);
  record(
    opened.at
      ? kvctl(
          ["history", "state", "--keys-only", "--at", opened.at, ...(prefix ? ["--prefix"] : [])],
          ...(prefix ? [prefix] : []),
        )
      : kvctl(["get", "--prefix", "--keys-only", ...(mayReadAll ? [] : ["--only-readable"])], prefix),
  );
}

/** Reload the list with the names that have the prefix `begins`. */
async function readFrom(begins, isRecorded = true) {
  reading.abort();
  reading = new AbortController();
  Object.assign(list, { rows: [], next: null, begins, looked: null });
  if (isRecorded) recordList();
  await readOn();
}

async function readOn() {
  const { signal } = reading;
  const { begins, rows } = list;
  list.isDone = false;
  update();
  const level = { folder: opened.in, begins, from: list.next ?? undefined, at: point(), signal };
  list.next = await readLevel(level, (row) => {
    rows.push(row);
    update();
  });
  list.isDone = true;
  update();
  await countFolders(rows, point(), signal).catch(() => {}); // the counts are optional
  update();
}

async function searchInside(part) {
  reading.abort();
  reading = new AbortController();
  const rows = [];
  Object.assign(list, { rows, next: null, looked: 0, isDone: false });
  update();
  for await (const { found, looked } of search(opened.in, part, point(), reading.signal)) {
    rows.push(...found.slice(0, FOUND_MAX - rows.length).map((path) => ({ path, isFolder: false, count: null })));
    list.looked = looked;
    update();
    if (rows.length === FOUND_MAX) break;
  }
  list.isDone = true;
  update();
}

function onSearch(event) {
  clearTimeout(timer);
  const begins = wanted(event.target.value);
  timer = setTimeout(() => attempt(() => readFrom(begins)), DEBOUNCE_MS);
}

function onSearchInside(event) {
  event.preventDefault();
  clearTimeout(timer);
  const part = wanted(new FormData(event.target).get("search"));
  attempt(() => (part ? searchInside(part) : readFrom("")));
}

function newKeyButton() {
  if (!mayWriteUnder("")) return nothing; // the user may type a key of another folder
  return html`<button ?disabled=${Boolean(opened.at)} @click=${() => value.create(opened.in)}>New key</button>`;
}

export function view() {
  return html`
    <div class="timelines">${timeline.view(rangesOf(opened.in))}</div>
    <div class="bar">
      ${crumbs()}
      <form role="search" @submit=${onSearchInside}>
        <input
          type="search"
          name="search"
          placeholder="Filter by prefix, or Enter to search"
          aria-label="Filter by prefix, or press Enter to search all key names in this folder"
          @input=${onSearch}
        />
      </form>
      ${newKeyButton()}
    </div>
    <div class="split ${value.isOpen() ? "open" : ""}">
      <section aria-label="Keys">
        <ul class="rows">
          ${list.rows.map(row)}
        </ul>
        ${ending()}
      </section>
      ${
        value.isOpen()
          ? html`<section class="panel" aria-label="Value">
              ${value.view({ isPast: Boolean(opened.at), close: () => visit({ key: undefined }), changed: refresh })}
            </section>`
          : nothing
      }
    </div>
  `;
}

function crumbs() {
  const folders = opened.in.split(/(?<=\/)/).filter(Boolean);
  const at = (number) => address("keys", { in: folders.slice(0, number).join(""), at: opened.at });
  return html`<nav class="crumbs" aria-label="Folder">
    <a href=${at(0)}>All keys</a>
    ${folders.map((one, number) => html`<a href=${at(number + 1)}>${keyName(one)}</a>`)}
  </nav>`;
}

function row({ path, isFolder, count: keys }) {
  const { in: folder, at } = opened;
  const name = path.slice(folder.length);
  return html`<li>
    <a
      data-row
      class=${isFolder ? "folder" : "key"}
      href=${address("keys", isFolder ? { in: path, at } : { in: folder, key: path, at })}
      aria-current=${path === opened.key && !isFolder ? "true" : nothing}
    >
      <span>${name ? keyName(name) : html`<i>empty name</i>`}</span>
      ${keys === null ? nothing : html`<small title="Keys in this folder">${count(keys)}</small>`}
    </a>
  </li>`;
}

function stop() {
  reading.abort();
  list.isDone = true;
  update();
}

function ending() {
  const { isDone, looked, next, rows } = list;
  if (!isDone && looked === null) return loading();
  if (!isDone) return html`<p class="note">Searched ${count(looked)} keys … <button @click=${stop}>Stop</button></p>`;
  if (next !== null) return showMore(readOn);
  if (looked !== null) {
    const first = rows.length === FOUND_MAX ? "First " : "";
    return html`<p class="note">${first}${count(rows.length)} found in ${count(looked)} keys</p>`;
  }
  if (rows.length) return nothing;
  return empty(`${opened.in || list.begins ? "No matching keys" : "No keys"}${opened.at ? " at that time" : ""}.`);
}

// The keys as a tree, now or as they were, and the value of one of them.

import { html, nothing } from "./lit-html.js";
import { wanted } from "./bytes.js";
import { kvctl, tell } from "./commands.js";
import { countFolders, readLevel, search } from "./tree.js";
import { address, attempt, update } from "./screen.js";
import { count, keyName } from "./format.js";
import { Timeline } from "./timeline.js";
import * as value from "./value.js";

const FOUND_MAX = 500;
const SETTLE = 200; // milliseconds without a letter until it is looked up

export const title = "Keys";

const timeline = new Timeline("The keys as they were", (revision) => visit({ at: revision ?? undefined }));
const opened = {}; // the parameters: {in: folder, key, at}, all bytes
const list = { rows: [], next: null, begins: "", looked: null, isDone: false };
let reading = new AbortController(); // what fills the list
let timer = 0;

const point = () => (opened.at ? { revision: opened.at } : null);

export async function open(query, signal) {
  const isOtherKey = query.key !== opened.key; // else the person has come back, or wants to see what is new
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

export function refresh() {
  return attempt(() => readFrom(list.begins));
}

function visit(parameters) {
  location.hash = address("keys", { ...opened, ...parameters });
}

function tellList() {
  const prefix = opened.in + list.begins;
  tell(
    opened.at
      ? kvctl(
          ["history", "state", "--keys-only", "--at", opened.at, ...(prefix ? ["--prefix"] : [])],
          ...(prefix ? [prefix] : []),
        )
      : kvctl(["get", "--prefix", "--keys-only"], prefix),
  );
}

/** Fill the list anew, with what begins like this. */
async function readFrom(begins) {
  reading.abort();
  reading = new AbortController();
  Object.assign(list, { rows: [], next: null, begins, looked: null });
  tellList();
  await readOn();
}

async function readOn() {
  const { signal } = reading;
  const { begins, rows } = list;
  list.isDone = false;
  update();
  const place = { folder: opened.in, begins, from: list.next ?? undefined, at: point(), signal };
  list.next = await readLevel(place, (row) => {
    rows.push(row);
    update();
  });
  list.isDone = true;
  update();
  await countFolders(rows, point(), signal).catch(() => {}); // they are only an addition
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
  timer = setTimeout(() => attempt(() => readFrom(begins)), SETTLE);
}

function onSearchInside(event) {
  event.preventDefault();
  clearTimeout(timer);
  const part = wanted(new FormData(event.target).get("search"));
  attempt(() => (part ? searchInside(part) : readFrom("")));
}

export function page() {
  return html`
    ${timeline.template(opened.in)}
    <div class="bar">
      ${crumbs()}
      <form role="search" @submit=${onSearchInside}>
        <input
          type="search"
          name="search"
          placeholder="Begins with …   ⏎ anywhere in the name"
          aria-label="Search: what the names begin with; Enter searches inside of all names below"
          @input=${onSearch}
        />
      </form>
      <button ?disabled=${Boolean(opened.at)} @click=${() => value.begin(opened.in)}>New key</button>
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
              ${value.page({ isPast: Boolean(opened.at), close: () => visit({ key: undefined }), changed: refresh })}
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
    <a href=${at(0)}>all keys</a>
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
      <span>${name ? keyName(name) : html`<i>no name</i>`}</span>
      ${keys === null ? nothing : html`<small>${count(keys)}</small>`}
    </a>
  </li>`;
}

function stop() {
  reading.abort();
  list.isDone = true;
  update();
}

function ending() {
  if (!list.isDone) {
    return html`<p class="note">
      ${list.looked === null ? "Reading …" : `${count(list.looked)} names searched …`}
      ${list.looked === null ? nothing : html`<button @click=${stop}>Stop</button>`}
    </p>`;
  }
  if (list.next !== null) return html`<button @click=${() => attempt(readOn)}>Show more</button>`;
  if (list.looked !== null) {
    const most = list.rows.length === FOUND_MAX ? "the first " : "";
    return html`<p class="note">${most}${count(list.rows.length)} found in ${count(list.looked)} names</p>`;
  }
  if (list.rows.length) return nothing;
  return html`<p class="note">
    ${opened.in || list.begins ? "No such keys" : "There are no keys"}${opened.at ? " then" : ""}.
  </p>`;
}

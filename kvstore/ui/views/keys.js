// The Keys view: the keys as a tree, now or at a past revision, and the value of the selected key.
// The list is read again when the store's revision has changed, unless it is a search.

import { html, nothing } from "../lit-html.js";
import { call, currentRevision, session } from "../lib/api.js";
import { prefixEnd, toBase64, wanted } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { askHere } from "../lib/dialog.js";
import { count, keyName, plural } from "../lib/format.js";
import { checkRevisions, rangesOf } from "../lib/history.js";
import { mayWriteAll, mayWriteUnder } from "../lib/permissions.js";
import { button } from "../lib/presses.js";
import { isInternal } from "../lib/reserved.js";
import { address, attempt, every, isResting, parsed, restUntil, update } from "../lib/screen.js";
import { countFolders, readLevel, search } from "../lib/tree.js";
import { write } from "../lib/writes.js";
import { Timeline } from "../components/timeline.js";
import * as value from "../components/value.js";
import { asOf, empty, loading, readOnly, showMore } from "../components/widgets.js";

const FOUND_MAX = 500;
const DEBOUNCE_MS = 200;
const POLL_MS = 2000;

export const title = "Keys";

const timeline = new Timeline("As of", (revision) => visit({ at: revision ?? undefined }));
const opened = {}; // the URL parameters, as bytes: {in: folder, key, at}
let list = null;
let timer = 0;

const point = () => (opened.at ? { revision: opened.at } : null);

export async function open(query, signal) {
  const isOtherList = !list || (query.in ?? "") !== opened.in || query.at !== opened.at;
  const { hash } = location;
  signal.addEventListener("abort", () => {
    if (location.hash !== hash) value.closeEditor();
    if (parsed(location.hash)[0] === "keys") return; // the list stays while the user opens its keys
    clearTimeout(timer);
    list?.reading.abort();
    list = null;
  });
  checkRevisions(query.at);
  Object.assign(opened, { in: query.in ?? "", key: query.key, at: query.at });
  if (isOtherList) {
    clearTimeout(timer);
    document.querySelector("[role=search]")?.reset();
    newList({});
    recordList();
  }
  value.open(query.key, point());
  await every(POLL_MS, signal, () =>
    Promise.all([timeline.show(query.at ?? null, signal), value.read(signal), keepCurrent(signal)]),
  );
}

/** filter: {begins}, a prefix of the names, or {part}, the text of a search. */
function newList(filter) {
  list?.reading.abort();
  list = { begins: "", part: "", ...filter, rows: [], next: null, looked: 0, isDone: false, isCut: true };
  Object.assign(list, { revision: null, readAt: Date.now(), dueAt: 0, reading: new AbortController(), work: null });
  update();
}

async function keepCurrent(signal) {
  const revision = await currentRevision(signal);
  if (signal.aborted || list.part || (opened.at && list.isDone)) return;
  if (revision === list.revision) list.readAt = Date.now();
  else if (Date.now() >= list.dueAt) await readRows({ revision });
}

/** Update the list after a write. A search keeps its results. */
function changed(deleted) {
  if (!list || opened.at) return; // the user has moved on during the write
  list.rows = list.rows.filter(({ path, isFolder }) => isFolder || path !== deleted);
  if (!list.part) attempt(readRows);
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

/** Read the rows again, or their next page, after any read that is under way. revision: the store's, if it is known. */
function readRows({ revision = null, isNextPage = false } = {}) {
  const [own, folder, at] = [list, opened.in, point()];
  const { signal } = own.reading;
  const read = async () => {
    const began = Date.now();
    const counts = new Map(own.rows.map((row) => [row.path, row.count]));
    const rows = isNextPage ? [...own.rows] : [];
    let next = isNextPage ? own.next : undefined;
    if (next === null) return;
    do next = await readLevel({ folder, begins: own.begins, from: next, at, signal }, (row) => rows.push(row));
    while (next !== null && rows.length < own.rows.length);
    // Counting takes longer, so the last counts stay meanwhile. They are optional.
    Object.assign(own, {
      rows: rows.map((row) => ({ ...row, count: counts.get(row.path) ?? null })),
      next,
      isDone: true,
    });
    update();
    await countFolders(rows, at, signal).catch(() => {});
    Object.assign(own, { rows, revision, readAt: began, dueAt: restUntil(began) });
    update();
  };
  return (own.work = own.work?.then(read, read) ?? read());
}

async function filter(begins) {
  newList({ begins });
  recordList();
  await readRows();
}

async function searchInside(part) {
  newList({ part });
  const own = list;
  try {
    for await (const { found, looked } of search(opened.in, part, point(), own.reading.signal)) {
      const room = FOUND_MAX - own.rows.length;
      own.rows.push(...found.slice(0, room).map((path) => ({ path, isFolder: false, count: null })));
      own.looked = looked;
      update();
      if (own.rows.length === FOUND_MAX) return;
    }
    own.isCut = false;
  } finally {
    own.isDone = true;
  }
}

function onSearch(event) {
  clearTimeout(timer);
  const begins = wanted(event.target.value);
  timer = setTimeout(() => attempt(() => filter(begins)), DEBOUNCE_MS);
}

function onSearchInside(event) {
  event.preventDefault();
  clearTimeout(timer);
  const part = new FormData(event.target).get("search");
  attempt(() => (part ? searchInside(part) : filter("")));
}

function buttons() {
  if (opened.at) return nothing;
  if (!mayWriteUnder("")) return readOnly("keys"); // the user may type a key of another folder
  const { in: folder } = opened;
  // Beside a filter or an open key, the button would seem to apply only to what they show.
  const isWhole = list.rows.length && !list.begins && !list.part && !value.isOpen();
  const mayDelete = isWhole && folder.endsWith("/") && !isInternal(folder) && mayWriteAll(folder);
  return html`<button @click=${() => value.create(folder)}>New key</button>
    ${mayDelete ? button("Delete folder …", () => deleteFolder(folder)) : nothing}`;
}

/** Delete the keys that the user has confirmed, or nothing if the folder has gained one since they were counted. */
async function deleteFolder(folder) {
  const keys = { key: toBase64(folder), range_end: toBase64(prefixEnd(folder)) };
  const ask = askHere();
  const { header, count: total = 0 } = await call("kv/range", { ...keys, count_only: true });
  const question = html`Delete all keys in <span class="mono">${keyName(folder)}</span> and in its folders?`;
  if (!(await ask(question, `Delete ${plural(total, "key")}`))) return;
  const isOld = { ...keys, target: "CREATE", result: "LESS", create_revision: String(BigInt(header.revision) + 1n) };
  const { succeeded } = await write("kv/txn", { compare: [isOld], success: [{ request_delete_range: keys }] });
  if (succeeded) record(kvctl(["del", "--prefix"], folder));
  if (list) await Promise.all([list.part || readRows(), value.read()]);
  if (!succeeded) throw new Error("Nothing was deleted, because the folder has gained a key since they were counted.");
}

export function view() {
  return html`
    <div class="timelines">${timeline.view(rangesOf(opened.in))}</div>
    <div class="bar">
      ${crumbs()} ${age()}
      <form role="search" autocomplete="off" @submit=${onSearchInside}>
        <input
          type="search"
          name="search"
          placeholder="Filter by prefix, or Enter to search"
          aria-label="Filter by prefix, or press Enter to search all key names in this folder"
          @input=${onSearch}
        />
      </form>
      ${buttons()}
    </div>
    <div class="split ${value.isOpen() ? "open" : ""}">
      <section aria-label="Keys">
        ${list.part ? searchProgress() : nothing}
        <ul class="rows">
          ${list.rows.map(row)}
        </ul>
        ${list.part ? nothing : ending()}
      </section>
      ${
        value.isOpen()
          ? html`<section class="panel" aria-label="Value">
              ${value.view({ isPast: Boolean(opened.at), close: () => visit({ key: undefined }), changed })}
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

function age() {
  const { dueAt, isDone, part, readAt } = list;
  if (opened.at || !isDone || !(part || isResting(readAt, dueAt))) return nothing;
  return asOf(readAt, () => (part ? searchInside(part) : readRows()));
}

function searchProgress() {
  const { isCut, isDone, looked, reading, rows } = list;
  if (!isDone) {
    return html`<p class="note">
      Searched ${count(looked)} keys … <button @click=${() => reading.abort()}>Stop</button>
    </p>`;
  }
  const found = `${count(rows.length)} found in ${count(looked)} keys${isCut ? ", and there may be more" : ""}.`;
  return html`<p class="note">${found}</p>`;
}

function ending() {
  const { begins, isDone, next, rows } = list;
  if (!isDone) return loading();
  return [
    next === null ? nothing : showMore(() => readRows({ isNextPage: true })),
    rows.length
      ? nothing
      : empty(`${opened.in || begins ? "No matching keys" : "No keys"}${opened.at ? " at that time" : ""}.`),
  ];
}

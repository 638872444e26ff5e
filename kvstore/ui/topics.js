// Topics, the subscriptions that many readers share, and what these have parked because it failed too often.

import { html, nothing } from "./lit-html.js";
import { call, keyValue, stream } from "./api.js";
import { beginning, fromBase64, fromUtf8, prefixEnd, toBase64, utf8 } from "./bytes.js";
import { kvctl, tell } from "./commands.js";
import { countFolders, readLevel } from "./tree.js";
import { address, attempt, every, update } from "./screen.js";
import { count, keyName, lastLine, shown } from "./format.js";

const MILLISECONDS = 3000;
const PAGE = 25; // parked messages; each is looked up in the history
const COUNTED = 10_000; // from there on, more may wait
const SHOWN = 1000; // bytes of a message
const TOPICS = "kvstore/topics/"; // below it, "orders/ann" is the newest message with the key ann
const QUEUE = "kvstore/subscription/"; // and a name: the queue of a subscription

export const title = "Topics";

const opened = { name: "" }; // of a subscription, as bytes
const found = { topics: null, subscriptions: null, parked: null, more: false };
let most = PAGE;
let sure = ""; // the message that shall be thrown away

export async function open(query, signal) {
  opened.name = query.name ?? "";
  Object.assign(found, { parked: null, more: false });
  most = PAGE;
  sure = "";
  tell(opened.name ? kvctl(["subscription", "parked"], opened.name) : kvctl(["subscription", "list", "-w", "table"]));
  await every(MILLISECONDS, signal, () => (opened.name ? readParked(signal) : read(signal)));
}

async function read(signal) {
  const rows = [];
  await readLevel({ folder: TOPICS, at: null, signal }, (row) => rows.push(row));
  const topics = rows.filter(({ path }) => path.endsWith("/") && !path.includes(":")); // the others remember the ids of messages
  await countFolders(topics, null, signal);
  found.topics = topics;
  update();
  found.subscriptions = (await call("subscriptions", {}, signal)).subscriptions ?? [];
}

async function readParked(signal) {
  const request = { queue: QUEUE + fromUtf8(opened.name), state: "FAILED", limit: most };
  const { tasks = [], more = false } = await call("tasks/list", request, signal);
  const parked = await Promise.all(tasks.map((task) => withMessage(task, signal)));
  Object.assign(found, { parked, more });
}

/** The id of the task says where its message is in the history, which may have forgotten it. */
async function withMessage({ task, error, attempt: attempts = 0 }, signal) {
  const key = fromBase64(task.payload);
  const [revision, sub] = task.id.slice(task.id.lastIndexOf("/") + 1).split(".");
  const request = { key: toBase64(key), from_revision: revision, to_revision: revision };
  let message = null;
  for await (const { changes = [] } of stream("history/read", request, signal)) {
    const change = changes.find((one) => (one.sub ?? 0) === Number(sub));
    if (change) message = keyValue(change.event.kv);
  }
  return { id: task.id, key, revision, message, attempts, error: utf8(error ?? "") };
}

function change(path, request, command) {
  return attempt(async () => {
    tell(command);
    await call(path, request);
    await (opened.name ? readParked() : read());
  });
}

export function page() {
  if (opened.name) return parked();
  if (found.topics === null) return html`<p class="note">Reading …</p>`;
  return html`
    <h1>Topics</h1>
    ${found.topics.length ? topics() : html`<p class="note">There are none. The first message makes one: <code>kvctl topic publish</code>.</p>`}
    <h1>Subscriptions</h1>
    ${
      found.subscriptions?.length
        ? subscriptions()
        : html`<p class="note">${found.subscriptions ? "There are none that many readers share." : "Reading …"}</p>`
    }
  `;
}

function topics() {
  return html`<table class="cards">
    <thead>
      <tr>
        <th>Topic</th>
        <th>Keys</th>
      </tr>
    </thead>
    <tbody>
      ${found.topics.map(
        ({ path, count: keys }) =>
          html`<tr>
            <th data-label="Topic">
              <a data-row title="Its messages" href=${address("changes", { in: path })}
                >${keyName(path.slice(TOPICS.length, -1))}</a
              >
            </th>
            <td data-label="Keys"><a href=${address("keys", { in: path })}>${count(keys ?? 0)}</a></td>
          </tr>`,
      )}
    </tbody>
  </table>`;
}

function subscriptions() {
  return html`<table class="cards">
    <thead>
      <tr>
        <th>Subscription</th>
        <th>Reads</th>
        <th>Waiting</th>
        <th>Delayed</th>
        <th>Running</th>
        <th>Parked</th>
        <th>Readers</th>
        <th></th>
      </tr>
    </thead>
    <tbody>
      ${found.subscriptions.map(subscription)}
    </tbody>
  </table>`;
}

function subscription({ name, pattern, key, range_end: end, queue = {}, unread = 0, missed_revision: missed }) {
  const bytes = utf8(name);
  const { paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0 } = queue;
  const behind = Number(waiting) + Number(unread);
  const request = { name: QUEUE + name, paused: !paused };
  const link = (number, state) =>
    html`<a href=${address("tasks", { queue: utf8(request.name), state })}>${count(number)}</a>`;
  return html`<tr>
    <th data-label="Subscription">
      ${shown(bytes)}
      ${missed ? html`<small class="warning">has missed what was before revision ${count(missed)}</small>` : nothing}
    </th>
    <td data-label="Reads">${pattern ? shown(utf8(pattern)) : rangeOf(fromBase64(key), fromBase64(end))}</td>
    <td data-label="Waiting">${link(behind, "WAITING")}${behind >= COUNTED ? "+" : ""}</td>
    <td data-label="Delayed">${link(delayed, "DELAYED")}</td>
    <td data-label="Running">${link(running, "RUNNING")}</td>
    <td data-label="Parked">
      <a class=${Number(dead) ? "removed" : ""} href=${address("topics", { name: bytes })}>${count(dead)}</a>
    </td>
    <td data-label="Readers">${count(workers)}</td>
    <td>
      <button
        @click=${() =>
          change("tasks/queue", request, kvctl(["task", "queue", paused ? "--resume" : "--pause"], utf8(request.name)))}
      >
        ${paused ? "Resume" : "Pause"}
      </button>
    </td>
  </tr>`;
}

function rangeOf(key, end) {
  if (end === "\0" && key <= "\0") return "all keys";
  const isPrefix = end === prefixEnd(key);
  return html`<span class="mono">${keyName(key)}${isPrefix ? "…" : end ? html` to ${keyName(end)}` : nothing}</span>`;
}

function parked() {
  if (found.parked === null) return html`<p class="note">Reading …</p>`;
  return html`
    <div class="bar">
      <h1>Parked by <bdi>${shown(opened.name)}</bdi></h1>
      <a class="button" href=${address("topics")}>Back</a>
    </div>
    ${found.parked.length ? found.parked.map(one) : html`<p class="note">No message has failed too often.</p>`}
    ${found.more ? html`<button @click=${showMore}>Show more</button>` : nothing}
  `;
}

function showMore() {
  most += PAGE;
  attempt(() => readParked());
}

function one({ id, key, revision, message, attempts, error }) {
  const command = (flag) => kvctl(["subscription", "parked", flag], opened.name, utf8(id));
  return html`<section class="panel parked">
    <h2>
      <span>
        <a href=${address("changes", { key })}>${keyName(key)}</a>
        <small>revision ${count(revision)}, after ${count(attempts)} ${attempts === 1 ? "attempt" : "attempts"}</small>
      </span>
    </h2>
    <p class="removed">${shown(lastLine(error))}</p>
    ${
      message
        ? html`<pre class="value">${shown(beginning(message.value, SHOWN), "\n\t")}</pre>`
        : html`<p class="note">The history has forgotten this message.</p>`
    }
    <div class="buttons">
      <button class="primary" @click=${() => change("tasks/retry", { id }, command("--retry"))}>Read it again</button>
      ${
        sure === id
          ? html`<button class="danger" @click=${() => change("tasks/cancel", { id }, command("--discard"))}>
              Yes, throw it away
            </button>`
          : html`<button @click=${() => ((sure = id), update())}>Throw it away</button>`
      }
    </div>
  </section>`;
}

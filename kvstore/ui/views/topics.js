// The Topics view: topics, the subscriptions of both kinds, and the dead letters of a subscription.

import { html, nothing } from "../lit-html.js";
import { callPages, keyValue } from "../lib/api.js";
import { escaped, fromBase64, fromUtf8, prefixEnd, utf8 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, keyName, lastLine, plural, shown, shownText } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { GROUP_QUEUE, TOPIC_KEYS, topicOf } from "../lib/reserved.js";
import { address, every, update } from "../lib/screen.js";
import { countFolders, readLevel } from "../lib/tree.js";
import { perform } from "../lib/writes.js";
import { block, decode, headerList } from "../components/content.js";
import { countLink, listTasks, matchesTask, offsetOf, pauseButton, retryAllButton } from "../components/queues.js";
import { badge, confirmButton, empty, loading, matches, searchField, showMore, table } from "../components/widgets.js";

const POLL_MS = 3000;
const PAGE = 25; // each dead letter needs its own history request
const TOPICS_PAGE = 500; // each poll counts the keys of all listed topics
const TOPICS_PER_REQUEST = 10; // bounds the requests of a search that finds little
const COUNTED_MAX = 10_000; // the member stops counting unread messages here
const TOPIC_COLUMNS = { Topic: "name wide", "Message keys": "number" };
const SUBSCRIPTION_COLUMNS = {
  Subscription: "name",
  Source: "",
  Waiting: "number",
  Delayed: "number",
  "In flight": "number",
  "Dead letters": "number",
  Consumers: "number",
  "": "actions",
};

export const title = "Topics";

const opened = { name: "" }; // the subscription whose dead letters are shown, as bytes
const found = { topics: null, moreTopics: false, subscriptions: null, deadLetters: null, more: false };
let limit = PAGE;
let topicLimit = TOPICS_PAGE;

export async function open(query, signal) {
  opened.name = query.name ?? "";
  Object.assign(found, { topics: null, subscriptions: null, deadLetters: null, more: false });
  limit = PAGE;
  const { name } = opened;
  record(name ? kvctl(["subscription", "dead-letters"], name) : kvctl(["subscription", "list", "-w", "table"]));
  await every(POLL_MS, signal, () => (name ? readDeadLetters(signal) : read(signal)));
}

async function read(signal) {
  const topics = [];
  let from = TOPIC_KEYS;
  for (let pages = 0; from !== null && topics.length < topicLimit && pages < topicLimit / TOPICS_PER_REQUEST; pages++) {
    from = await readLevel({ folder: TOPIC_KEYS, from, at: null, signal }, (row) => {
      const topic = topicOf(row.path);
      if (topic !== null && matches(escaped(topic))) topics.push(row);
    });
  }
  await countFolders(topics, null, signal);
  Object.assign(found, { topics, moreTopics: from !== null });
  update();
  found.subscriptions = await callPages("subscriptions", "subscriptions", signal);
}

async function readDeadLetters(signal) {
  const request = { queue: GROUP_QUEUE + fromUtf8(opened.name), state: "FAILED" };
  const { tasks, more } = await listTasks(request, limit, signal, matchesTask);
  const deadLetters = await Promise.all(tasks.map((task) => withMessage(task, signal)));
  Object.assign(found, { deadLetters, more });
}

/** Look up a task's message in history. `message` is null if it has been pruned. */
async function withMessage({ task, error, attempt: attempts = 0 }, signal) {
  const key = fromBase64(task.payload);
  const [revision, sub] = offsetOf(task);
  const { changes } = await readChanges([[key, ""]], { from_revision: revision, to_revision: revision }, signal);
  const change = changes.find((one) => (one.sub ?? 0) === Number(sub));
  const message = change ? decode(key, keyValue(change.event.kv).value) : null;
  return { id: task.id, key, revision, message, attempts, error: utf8(error ?? "") };
}

export function view() {
  if (opened.name) return deadLetters();
  const { topics, moreTopics, subscriptions } = found;
  if (topics === null) return loading();
  return html`
    <div class="bar">
      <h1>Topics</h1>
      ${searchField("Search topics and subscriptions", read)}
    </div>
    ${
      topics.length
        ? table(TOPIC_COLUMNS, topics.map(topicCells))
        : empty(html`No topics. Publishing a message creates its topic: <code>kvctl topic publish</code>.`)
    }
    ${moreTopics ? showMore(() => ((topicLimit += TOPICS_PAGE), read())) : nothing}
    <h1 class="section">Subscriptions</h1>
    ${subscriptions ? subscriptionTable(subscriptions.filter(({ name, pattern }) => matches(name, pattern))) : loading()}
  `;
}

function subscriptionTable(subscriptions) {
  if (!subscriptions.length) return empty("No subscriptions.");
  return table(SUBSCRIPTION_COLUMNS, subscriptions.map(subscriptionCells));
}

function topicCells({ path, count: keys }) {
  return [
    html`<a data-row title="Show messages" href=${address("changes", { in: path })}>${keyName(topicOf(path))}</a>`,
    countLink(keys ?? 0, address("keys", { in: path })),
  ];
}

function subscriptionCells(subscription) {
  const { name, pattern, key, range_end: end, queue = {}, unread = 0, missed_revision: missed } = subscription;
  const { is_ordered: isOrdered, active_consumer: active } = subscription;
  const { paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0 } = queue;
  const lag = Number(waiting) + Number(unread);
  const link = (number, state) => countLink(number, address("tasks", { queue: utf8(GROUP_QUEUE + name), state }));
  // An ordered subscription's unread messages are not tasks. Its keys are unknown if only older clients have opened it.
  const backlog = isOrdered ? (key ? count(lag) : "?") : link(lag, "WAITING");
  return [
    html`${shownText(name)} ${isOrdered ? badge("ordered") : nothing} ${paused ? badge("paused", "warn") : nothing}
    ${missed ? html`<small class="warning">missed pruned messages before revision ${count(missed)}</small>` : nothing}`,
    pattern ? shownText(pattern) : key ? source(fromBase64(key), fromBase64(end)) : "unknown keys",
    [backlog, lag >= COUNTED_MAX ? "+" : ""],
    link(delayed, "DELAYED"),
    link(running, "RUNNING"),
    countLink(dead, address("topics", { name: utf8(name) }), "bad"),
    html`${count(workers)} ${active ? html`<small title="The active subscriber">${shownText(active)}</small>` : nothing}`,
    isOrdered && !paused ? nothing : pauseButton(GROUP_QUEUE + name, paused, read),
  ];
}

function source(key, end) {
  if (end === "\0" && key <= "\0") return "all keys";
  const isPrefix = end === prefixEnd(key);
  return html`<span class="mono">${keyName(key)}${isPrefix ? "…" : end ? html` to ${keyName(end)}` : nothing}</span>`;
}

function deadLetters() {
  if (found.deadLetters === null) return loading();
  return html`
    <div class="bar">
      <h1>Dead letters of subscription <bdi>${shown(opened.name)}</bdi></h1>
      ${searchField("Search by key or error", readDeadLetters)}
      ${found.deadLetters.length ? retryAllButton(GROUP_QUEUE + fromUtf8(opened.name), readDeadLetters) : nothing}
      <a class="button" href=${address("topics")}>Back</a>
    </div>
    ${found.deadLetters.length || found.more ? found.deadLetters.map(deadLetter) : empty("No dead letters.")}
    ${found.more ? showMore(() => ((limit += PAGE), readDeadLetters())) : nothing}
  `;
}

function deadLetter({ id, key, revision, message, attempts, error }) {
  const act = (path, flag) => () =>
    perform(path, { id }, kvctl(["subscription", "dead-letters", flag], opened.name, utf8(id)), readDeadLetters);
  return html`<section class="panel">
    <div class="bar">
      <h2>
        <a class="mono" href=${address("changes", { key })}>${keyName(key)}</a>
        <small>revision ${count(revision)}, ${plural(attempts, "attempt")}</small>
      </h2>
      <button class="primary" @click=${act("tasks/retry", "--retry")}>Retry</button>
      ${confirmButton(id, "Discard", "Discard this message", act("tasks/cancel", "--discard"))}
    </div>
    <p class="bad">${shown(lastLine(error))}</p>
    ${
      message
        ? [headerList(message.headers), block(message.body)]
        : html`<p class="note">This message has been pruned from history.</p>`
    }
  </section>`;
}

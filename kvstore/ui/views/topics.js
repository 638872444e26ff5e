// The Topics view: topics and their messages, the subscriptions of both kinds, and the dead letters of a subscription.
// The keys of each topic are counted every 30 seconds.

import { html, nothing } from "../lit-html.js";
import { call, callPages, currentRevision, keyValue } from "../lib/api.js";
import { array, escaped, fromBase64, fromUtf8, prefixEnd, utf8 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, keyName, milliseconds, moment, plural, relativeTime, shown, shownText } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { mayChangeQueue } from "../lib/permissions.js";
import { button, confirmButton } from "../lib/presses.js";
import { GROUP_QUEUE, TOPIC_KEYS } from "../lib/reserved.js";
import { address, every, screen } from "../lib/screen.js";
import { Listing, NOT_FOUND, OUT_OF_RANGE, unless } from "../lib/tasks.js";
import { countFolders } from "../lib/tree.js";
import { perform } from "../lib/writes.js";
import { block, decode, headerList, preview } from "../components/content.js";
import { countLink, offsetOf, pauseButton, retryAllButton } from "../components/queues.js";
import { foldedError } from "../components/task-parts.js";
import { asOf, badge, empty, loading, matches, readOnly, searchField, showMore, table } from "../components/widgets.js";

const POLL_MS = 3000;
const PAGE = 25; // each dead letter needs requests of its own
const DEAD_LETTER_REQUESTS = 10; // bounds a search that finds little
const TOPICS_PAGE = 200;
const MESSAGES_PAGE = 50;
const RECOUNT_MS = 30_000; // counting the keys of a large topic is too slow for each poll
const COUNTED_MAX = 10_000; // the member stops counting unread messages here
const TOPIC_COLUMNS = { Topic: "name wide", "Message keys": "number" };
const MESSAGE_COLUMNS = { Published: "fit", Revision: "fit number", Key: "", Message: "mono wide", User: "fit" };
const SUBSCRIPTION_COLUMNS = {
  Subscription: "name",
  Source: "",
  "Waiting (lag)": "number",
  Delayed: "number",
  Running: "number",
  "Dead letters": "number",
  Consumers: "number",
  "": "actions",
};

export const title = "Topics";

const opened = { name: "", topic: "" }; // the subscription whose dead letters are shown, or the topic, as bytes
const found = {};
let limit = PAGE;

export async function open(query, signal) {
  const { name, topic } = Object.assign(opened, { name: query.name ?? "", topic: query.topic ?? "" });
  Object.assign(found, { topics: null, subscriptions: null, deadLetters: null, messages: null, more: false });
  Object.assign(found, { counts: new Map(), countedAt: Date.now(), bodies: new Map(), revision: null });
  limit = name ? PAGE : topic ? MESSAGES_PAGE : TOPICS_PAGE;
  if (name) record(kvctl(["subscription", "dead-letters"], name));
  else if (topic) record(kvctl(["history", "log", "--reverse", "--limit", String(limit), "--prefix"], prefixOf(topic)));
  else record(kvctl(["subscription", "list", "-w", "table"]));
  // A search of dead letters may read thousands, so it is not repeated by each poll.
  await every(POLL_MS, signal, () => (name ? (screen.search ? currentRevision : readDeadLetters) : read)(signal));
}

const prefixOf = (topic) => `${TOPIC_KEYS}${topic}/`;

async function read(signal) {
  await (opened.topic ? readMessages(signal) : readTopics(signal));
  found.subscriptions = await callPages("subscriptions", "subscriptions", signal);
}

async function readTopics(signal) {
  const names = [];
  let page = { more: true, names: [] };
  while (page.more && names.length <= limit) {
    page = await call("keys/topics", { after: page.names.at(-1) }, signal);
    names.push(...(page.names ?? []).map(fromBase64).filter((name) => matches(escaped(name))));
  }
  if (Date.now() - found.countedAt > RECOUNT_MS) Object.assign(found, { counts: new Map(), countedAt: Date.now() });
  const row = (name) => found.counts.get(name) ?? { name, path: prefixOf(name), isFolder: true, count: null };
  const topics = names.slice(0, limit).map(row);
  await countFolders(topics, null, signal);
  for (const topic of topics) found.counts.set(topic.name, topic);
  Object.assign(found, { topics, more: names.length > limit });
}

/** Only the first read searches the history. A poll reads the revisions after that. */
async function readMessages(signal) {
  const [prefix, { revision: known }, wanted] = [prefixOf(opened.topic), found, limit];
  const request = { backwards: true, limit: wanted + 1, from_revision: known ?? 0 };
  const { changes, revision } = await readChanges([[prefix, prefixEnd(prefix)]], request, signal);
  if (wanted !== limit || known !== found.revision) return; // another read has overtaken this one
  const added = changes.filter(({ event }) => known === null || BigInt(event.kv.mod_revision) > BigInt(known));
  const all = [...added, ...(known === null ? [] : found.messages)].slice(0, limit + 1);
  Object.assign(found, { messages: all, revision: revision ?? known, more: all.length > limit });
}

async function readDeadLetters(signal) {
  const request = { queue: GROUP_QUEUE + fromUtf8(opened.name), state: "FAILED" };
  const isWanted = ({ task, error }) => matches(task.id, error, escaped(fromBase64(task.payload)));
  const { tasks, more } = await new Listing(request, isWanted).fill(limit, DEAD_LETTER_REQUESTS, signal);
  const deadLetters = await Promise.all(tasks.slice(0, limit).map((task) => withMessage(task, signal)));
  const exists = tasks.length > 0 || (await isSubscription(opened.name, signal));
  Object.assign(found, { deadLetters, exists, more: more || tasks.length > limit, readAt: Date.now() });
}

async function isSubscription(wanted, signal) {
  return (await callPages("subscriptions", "subscriptions", signal)).some(({ name }) => utf8(name) === wanted);
}

/** Look up a task's message, once: its copy, or else in history. `message` is null if it has been pruned. */
async function withMessage({ task, error, attempt: attempts = 0, time_ms: failedAt }, signal) {
  const key = fromBase64(task.payload);
  const [revision, sub] = offsetOf(task);
  if (!found.bodies.has(task.id)) {
    const { status } = await call("tasks/get", { id: task.id, is_exact: true }, signal).catch(unless([NOT_FOUND], {}));
    const change = status?.change ?? (await changeAt(key, revision, sub, signal));
    found.bodies.set(task.id, change ? decode(key, keyValue(change.event.kv).value) : null);
  }
  return { id: task.id, key, revision, message: found.bodies.get(task.id), attempts, error: error ?? "", failedAt };
}

async function changeAt(key, revision, sub, signal) {
  const reading = readChanges([[key, ""]], { from_revision: revision, to_revision: revision }, signal);
  const { changes = [] } = await reading.catch(unless([OUT_OF_RANGE], {}));
  return changes.find((one) => (one.sub ?? 0) === Number(sub));
}

export function view() {
  if (opened.name) return deadLetters();
  if (opened.topic) return messages();
  const { topics, more, subscriptions } = found;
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
    ${more ? showMore(() => ((limit += TOPICS_PAGE), read())) : nothing}
    <h1 class="section">Subscriptions</h1>
    ${subscriptions ? subscriptionTable(subscriptions.filter(({ name, pattern }) => matches(name, pattern))) : loading()}
  `;
}

function subscriptionTable(subscriptions) {
  if (!subscriptions.length) return empty("No subscriptions.");
  return table(SUBSCRIPTION_COLUMNS, subscriptions.map(subscriptionCells));
}

function topicCells({ name, path, count: keys }) {
  return [
    html`<a data-row title="Show messages" href=${address("topics", { topic: name })}>${keyName(name)}</a>`,
    countLink(keys ?? 0, address("keys", { in: path })),
  ];
}

function messages() {
  if (found.messages === null) return loading();
  const { topic } = opened;
  const published = found.messages.slice(0, limit).filter(({ event }) => event.type !== "DELETE");
  const subscriptions = (found.subscriptions ?? []).filter(({ pattern }) => pattern && isMatch(pattern, topic));
  return html`
    <div class="bar">
      <h1>Topic <bdi>${shown(topic)}</bdi></h1>
      <a class="button" href=${address("changes", { in: prefixOf(topic) })}>Select by time or key</a>
      <a class="button" href=${address("topics")}>Back</a>
    </div>
    ${subscriptions.length ? subscriptionTable(subscriptions) : nothing}
    <h1 class="section">Messages <small>newest first</small></h1>
    ${published.length ? table(MESSAGE_COLUMNS, published.map(messageCells)) : found.more ? nothing : empty("No messages are retained.")}
    ${found.more ? showMore(() => ((limit *= 2), (found.revision = null), read())) : nothing}
  `;
}

/** Match a topic against a pattern with * and ?. A regular expression could take exponential time. */
function isMatch(pattern, topic) {
  const name = [...new TextDecoder().decode(array(topic))];
  let ends = [0]; // the lengths of the name's prefixes that match the pattern so far
  for (const wanted of pattern) {
    if (wanted === "*" && ends.length) ends = [...Array(name.length + 1).keys()].slice(ends[0]);
    else ends = ends.filter((at) => at < name.length && ["?", name[at]].includes(wanted)).map((at) => at + 1);
  }
  return ends.includes(name.length);
}

function messageCells({ event, time = 0, user }) {
  const { key, value, erased, mod_revision: revision } = keyValue(event.kv);
  return [
    Number(time) ? moment(milliseconds(time)) : "unknown",
    count(revision),
    keyName(key.slice(prefixOf(opened.topic).length)),
    erased ? badge("erased", "bad") : preview(key, value),
    shownText(user || "–"),
  ];
}

function subscriptionCells(subscription) {
  const { name, pattern, key, range_end: end, queue = {}, unread = 0, missed_revision: missed } = subscription;
  const { is_ordered: isOrdered, active_consumer: active } = subscription;
  const { paused, waiting = 0, delayed = 0, running = 0, dead = 0, workers = 0 } = queue;
  const lag = Number(waiting) + Number(unread);
  const link = (number, state) => countLink(number, address("tasks", { queue: utf8(GROUP_QUEUE + name), state }));
  // An ordered subscription's unread messages are not tasks. Its keys are unknown if it is not registered.
  const backlog = isOrdered ? (key ? count(lag) : "?") : link(lag, "WAITING");
  return [
    html`${shownText(name)} ${isOrdered ? badge("ordered") : nothing} ${paused ? badge("paused", "warn") : nothing}
    ${lag && !workers && !active ? badge("no consumers", "bad") : nothing}
    ${missed ? html`<small class="warning">missed pruned messages before revision ${count(missed)}</small>` : nothing}`,
    pattern ? shownText(pattern) : key ? source(fromBase64(key), fromBase64(end)) : "unknown keys",
    [backlog, subscription.has_more_unread || lag >= COUNTED_MAX ? "+" : ""],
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
  const none = found.exists ? "No dead letters." : "There is no such subscription.";
  return html`
    <div class="bar">
      <h1>Dead letters of subscription <bdi>${shown(opened.name)}</bdi></h1>
      ${searchField("Search by key or error", readDeadLetters)}
      ${screen.search ? asOf(found.readAt, () => readDeadLetters()) : nothing}
      ${found.deadLetters.length ? retryAllButton(GROUP_QUEUE + fromUtf8(opened.name), readDeadLetters) : nothing}
      <a class="button" href=${address("topics")}>Back</a>
    </div>
    ${found.deadLetters.length || found.more ? found.deadLetters.map(deadLetter) : empty(none)}
    ${found.more ? showMore(() => ((limit += PAGE), readDeadLetters())) : nothing}
  `;
}

function deadLetter({ id, key, revision, message, attempts, error, failedAt }) {
  const command = (flag) => kvctl(["subscription", "dead-letters", flag], opened.name, utf8(id));
  const letter = { id, is_exact: true }; // if it is gone, another queue may have a task with the same ID
  const retry = () => perform("tasks/retry", letter, command("--retry"), readDeadLetters);
  const removal = { ...letter, dismiss: true, if_state: "FAILED" }; // somebody may retry it meanwhile
  const remove = () => perform("tasks/cancel", removal, command("--discard"), readDeadLetters);
  const question = html`Delete the dead letter of <span class="mono">${keyName(key)}</span>, revision
    ${count(revision)}?`;
  const buttons = html`${button("Retry", retry, "primary")}
  ${confirmButton("Delete", question, "Delete this dead letter", remove)}`;
  return html`<section class="panel">
    <div class="bar">
      <h2>
        <a class="mono" href=${address("changes", { key })}>${keyName(key)}</a>
        <small>
          revision ${count(revision)}, ${plural(attempts, "attempt")}, dead-lettered ${relativeTime(Number(failedAt))}
        </small>
      </h2>
      ${mayChangeQueue(GROUP_QUEUE + opened.name) ? buttons : readOnly("it")}
    </div>
    ${foldedError(error)}
    ${
      message
        ? [headerList(message.headers), block(message.body)]
        : html`<p class="note">This message has been pruned from history.</p>`
    }
  </section>`;
}

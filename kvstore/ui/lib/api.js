// Calls the member's JSON API with the permissions of the logged-in user. The token is kept in memory only, so closing
// or reloading the tab logs the user out.
// A request times out after 30 seconds, unless it reads the history.

import { fromBase64, toBase64 } from "./bytes.js";

const NO_USER = "etcdserver: user name is empty";
const TOKEN_REFUSED = "kvstore: the token was refused"; // that of a proxy with single sign-on
const TIMEOUT_MS = 30_000;
const DEADLINE_EXCEEDED = 4;
const UNAVAILABLE = 14;
const UNAUTHENTICATED = 16;
const INCONCLUSIVE = [1, 2, 4, 13, 14]; // cancelled, unknown, deadline exceeded, internal, unavailable

export const session = { user: "", token: "", mustLogIn: false, refusal: "" };

/** What a stream of the current view has last said that it may lack. */
export const incomplete = { warning: "" };

class ApiError extends Error {
  constructor({ error, message = error, code, grpc_code: grpcCode = code }) {
    super(message);
    this.code = grpcCode;
  }
}

/** True if a write that failed with this error may still have been applied, as after a timeout. */
export const isOutcomeUnknown = (error) => error instanceof ApiError && INCONCLUSIVE.includes(error.code ?? 2);

/** True if the member could not be reached, or could not reach the others. */
export const isOutage = (error) => error instanceof ApiError && error.code === UNAVAILABLE;

/** Await a step of a request. The browser reports a broken connection as a TypeError, as it does a fault of ours. */
const overNetwork = (promise) =>
  promise.catch((error) => {
    throw error instanceof TypeError
      ? new ApiError({ message: "This member is unreachable.", code: UNAVAILABLE })
      : error;
  });

/** Return the body of the response to a request. */
async function fetchText(url, options, signal) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  try {
    const response = await send(url, { ...options, signal: signal ? AbortSignal.any([signal, timeout]) : timeout });
    return await overNetwork(response.text());
  } catch (error) {
    throw timeout.aborted ? new ApiError({ message: "This member did not respond.", code: DEADLINE_EXCEEDED }) : error;
  }
}

/** Call a unary RPC and return its response. */
export async function call(path, request = {}, signal = undefined, headers = {}) {
  return JSON.parse(await fetchText(`../v3/${path}`, posting(request, headers), signal));
}

export const readMetrics = (signal) => fetchText("../metrics", {}, signal);

/** Return the store's revision. This fails unless the member can serve current data. */
export const currentRevision = async (signal) => (await call("kv/txn", {}, signal)).header.revision;

/** Return the items in `field` of all pages of a list that is sorted by name. */
export async function callPages(path, field, signal) {
  const items = [];
  for (;;) {
    const { [field]: page = [], more } = await call(path, { after: items.at(-1)?.name ?? "" }, signal);
    items.push(...page);
    if (!more || !page.length) return items;
  }
}

/** Call a streaming RPC and yield each response. */
export async function* stream(path, request, signal) {
  const response = await send(`../v3/${path}`, { ...posting(request), signal });
  let rest = "";
  for await (const piece of chunks(response.body.pipeThrough(new TextDecoderStream()))) {
    const lines = (rest + piece).split("\n");
    rest = lines.pop();
    for (const line of lines) yield streamed(line);
  }
  if (rest) yield streamed(rest);
}

function streamed(line) {
  const result = resultOf(JSON.parse(line));
  incomplete.warning = result.warning || incomplete.warning;
  return result;
}

export async function logIn(name, password) {
  session.token = "";
  const { token } = await call("auth/authenticate", { name, password });
  Object.assign(session, { user: name, token, mustLogIn: false });
}

let access = null; // the promise of the ranges that the user may read and write

/** Call this when the user or the permissions may have changed. */
export const forgetAccess = () => (access = null);

export function readAccess() {
  access ??= call("cluster/access").catch((error) => (forgetAccess(), Promise.reject(error)));
  return access;
}

/** Return the parts of the range [key, end) that the user may read. An end of "\0" means that a range has none. */
export async function readableParts(key, end) {
  const earlier = (a, b) => (a === "\0" || (b !== "\0" && b < a) ? b : a);
  return ((await readAccess()).readable ?? [])
    .map((one) => [fromBase64(one.key), fromBase64(one.range_end)])
    .map(([low, high]) => [low > key ? low : key, earlier(high, end)])
    .filter(([low, high]) => high === "\0" || low < high);
}

/**
 * Return {kvs, more, revision, time} for the readable keys in [key, end), or for a single key if `end` is empty.
 * at: {revision} or {time}, or null for now.
 */
export async function range(key, end, { at = null, limit = 0, keysOnly = false, signal = undefined } = {}) {
  const request = { key: toBase64(key || "\0"), range_end: toBase64(end), limit, keys_only: keysOnly };
  const found = { kvs: [], more: false };
  if (at === null) {
    // As in etcd, a range is denied if it has one key that the user may not read.
    for (const [low, high] of end ? await readableParts(key || "\0", end) : [[key || "\0", ""]]) {
      if (found.more || (limit && found.kvs.length === limit)) return { ...found, more: true };
      const part = { key: toBase64(low), range_end: toBase64(high), limit: limit && limit - found.kvs.length };
      const { header, kvs = [], more = false } = await call("kv/range", { ...request, ...part }, signal);
      Object.assign(found, { kvs: found.kvs.concat(kvs.map(keyValue)), more, revision: header.revision });
    }
    return found;
  }
  for await (const { kvs = [], more = false, revision, time } of stream(
    "history/state",
    { ...request, ...at, only_readable: Boolean(end) },
    signal,
  )) {
    found.kvs.push(...kvs.map(keyValue));
    found.more ||= more;
    found.revision ??= revision;
    found.time ??= time;
  }
  return found;
}

/** Return the milliseconds until a key expires, or 0 if it has no TTL. */
export async function timeToLive(key, signal = undefined) {
  return Number((await call("keys/ttl", { key: toBase64(key) }, signal)).ttl_ms ?? 0);
}

export function keyValue(kv) {
  return { version: "0", lease: "0", ...kv, key: fromBase64(kv.key), value: fromBase64(kv.value) };
}

const posting = (request, headers = {}) => ({
  method: "POST",
  headers: { "content-type": "application/json", ...headers },
  body: JSON.stringify(request),
});

async function send(url, options) {
  const { token } = session;
  const headers = { ...options.headers, ...(token && { authorization: token }) };
  const response = await overNetwork(fetch(url, { ...options, headers }));
  if (response.ok) return response;
  const body = await overNetwork(response.text());
  let error;
  try {
    const found = JSON.parse(body);
    error = new ApiError(typeof found.error === "object" ? found.error : found);
  } catch {
    error = new ApiError({ message: body.trim() || response.statusText });
  }
  throw token === session.token ? noted(error) : error; // a late refusal must not undo a login
}

/** Show the login form if that is what the error asks for. */
function noted(error) {
  if (error.code === UNAUTHENTICATED || error.message === NO_USER) session.mustLogIn = true;
  if (session.mustLogIn) session.refusal = error.message.startsWith(TOKEN_REFUSED) ? error.message : "";
  return error;
}

function resultOf(document) {
  if (document.error) throw noted(new ApiError(document.error));
  return document.result;
}

async function* chunks(readable) {
  // Not every browser can iterate over a ReadableStream.
  const reader = readable.getReader();
  try {
    const read = () => overNetwork(reader.read());
    for (let next = await read(); !next.done; next = await read()) yield next.value;
  } finally {
    reader.cancel().catch(() => {});
  }
}

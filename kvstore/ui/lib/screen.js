// What all views share: redrawing, error display, polling, and the URLs of views.

import { isOutage, session } from "./api.js";

const PROBLEMS_MAX = 5;
const STALE_MS = 10_000;
const REST = 20; // a slow read is repeated only after this many times as long
const REST_MAX_MS = 30_000;

export const screen = {
  problems: [], // {text, isOutage}: the errors that are shown until the user's next action, or in another view
  poll: null, // {since, at, error} while the view polls: when it began, when it last succeeded, and its last error
  search: "", // the text in the view's search field
};

let draw = () => {};
let isDue = false;
let revealed = null; // the selector of the element to scroll to after the next redraw

export function drawWith(work) {
  draw = work;
}

/** Redraw in the next frame, once for all state changes until then. */
export function update() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    draw();
    if (revealed) document.querySelector(revealed)?.scrollIntoView({ block: "nearest" });
    revealed = null;
  });
}

/** Redraw, and scroll an element into view. */
export function reveal(selector) {
  revealed = selector;
  update();
}

/** Return the text that explains an error to the user. */
export function messageOf(error) {
  if (!(error instanceof TypeError)) return error.message;
  console.error(error);
  return `The web UI has a fault: ${error.message}`;
}

/** Run `work` and return its result. If it fails, show the error and return undefined. */
export async function attempt(work) {
  try {
    return await work();
  } catch (error) {
    if (error.name === "AbortError") return undefined;
    const problem = { text: messageOf(error), isOutage: isOutage(error) };
    screen.problems = [...screen.problems.filter(({ text }) => text !== problem.text), problem].slice(-PROBLEMS_MAX);
    return undefined;
  } finally {
    update();
  }
}

/** Return when a read that began at this time, and has just ended, may be repeated. */
export const restUntil = (began) => Date.now() + Math.min(REST * (Date.now() - began), REST_MAX_MS);

/** True if data that is read again at this time should say how old it is. */
export const isResting = (readAt, dueAt) => dueAt - readAt > STALE_MS;

/**
 * Run `work` repeatedly until the signal aborts. Each view reads through this, so it says when it is out of date, and
 * recovers by itself. Polling is suspended while the tab is hidden, and while the user must log in.
 */
export async function every(milliseconds, signal, work) {
  if (signal.aborted) return;
  const poll = (screen.poll = { since: Date.now(), at: null, error: "" });
  const timer = setInterval(update, milliseconds); // a request that hangs causes no redraw
  while (!signal.aborted) {
    if (document.hidden) await new Promise((done) => addEventListener("visibilitychange", done, { once: true }));
    try {
      if (!session.mustLogIn) {
        await work();
        if (poll.error) screen.problems = screen.problems.filter((problem) => !problem.isOutage);
        Object.assign(poll, { at: Date.now(), error: "" });
      }
    } catch (error) {
      if (error.name !== "AbortError") poll.error = messageOf(error);
    }
    update();
    await new Promise((done) => setTimeout(done, milliseconds));
  }
  clearInterval(timer);
}

/** Return why the view's data is not current, or "" if it is. */
export function staleness() {
  if (!screen.poll) return "";
  const { since, at, error } = screen.poll;
  return error || (Date.now() - (at ?? since) > STALE_MS ? "This member has not responded yet." : "");
}

/** Return the URL of a view. The parameters are byte strings. */
export function address(view, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== "");
  const query = given.map(([name, value]) => `${name}=${encoded(String(value))}`).join("&");
  return `#/${view}${query && `?${query}`}`;
}

/** Return the URL that opens a key in its folder, optionally at a past revision. */
export function keyAddress(key, at = undefined) {
  return address("keys", { in: key.slice(0, key.lastIndexOf("/") + 1), key, at });
}

/** Return the view and the parameters of a URL fragment. */
export function parsed(hash) {
  const [, view = "", query = ""] = /^#\/([a-z]*)\??(.*)$/.exec(hash) ?? [];
  const pairs = query.split("&").filter(Boolean);
  return [view, Object.fromEntries(pairs.map((pair) => pair.split("=").map(decoded)))];
}

const encoded = (bytes) =>
  bytes.replace(/[^\w.~/:-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
const decoded = (text) => text.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

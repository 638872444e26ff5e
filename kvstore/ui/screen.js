// What all views share: redrawing, error display, polling, and the URLs of views.

export const screen = {
  problem: "", // the error that is shown above the view
  isUserAction: false, // the error came from a user's action, so a successful poll must not clear it
  confirming: null, // the ID of the button that awaits confirmation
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
  console.warn(error); // fetch() throws TypeError if it cannot connect
  return "This member is unreachable.";
}

/** Run `work` and return its result. If it fails, show the error and return undefined. */
export async function attempt(work, isUserAction = true) {
  try {
    const result = await work();
    if (isUserAction || !screen.isUserAction) screen.problem = "";
    return result;
  } catch (error) {
    if (error.name !== "AbortError") Object.assign(screen, { problem: messageOf(error), isUserAction });
    return undefined;
  } finally {
    update();
  }
}

/** Run `work` repeatedly until the signal aborts. Polling is suspended while the tab is hidden. */
export async function every(milliseconds, signal, work) {
  while (!signal.aborted) {
    if (!document.hidden) await attempt(work, false);
    await new Promise((done) => setTimeout(done, milliseconds));
  }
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

// Moves between the pages of the tab. It asks before an edit is lost, and keeps a user's pages from the next user.

import { ask, closeDialog } from "./dialog.js";

/** Each function returns what the user would lose by leaving the page, or "". */
export const guards = new Set();

/** The actions that this tab is carrying out. They go on in other views, but closing the tab would stop them. */
export const unfinished = new Set();

let shown = location.hash;
let isLoggingOut = false;

const loss = () => [...guards].map((guard) => guard()).find(Boolean);

/** Return true if nothing would be lost, or if the user accepts the loss. */
export const mayLeave = async (text = loss()) => !text || ask(text, "Leave anyway", "Stay");

/** A browser cannot delete its history, so each entry is marked with the number of logouts before it. */
const mark = () => ({ logouts: sessionStorage.logouts ?? "0" });

function arrive(go) {
  const isForeign = history.state && history.state.logouts !== mark().logouts;
  history.replaceState(mark(), "", isForeign ? "#/" : undefined);
  shown = location.hash;
  go();
}

/** Call `go` for the current page, and for each page that the user moves to. */
export function navigateWith(go) {
  addEventListener("hashchange", async () => {
    closeDialog();
    if (!history.state) history.replaceState(mark(), "");
    const wanted = location.hash;
    if (wanted === shown) return;
    if (!loss() || (await mayLeave())) arrive(go);
    else if (location.hash === wanted) history.pushState(mark(), "", shown || "#/");
  });
  addEventListener("beforeunload", (event) => !isLoggingOut && (unfinished.size || loss()) && event.preventDefault());
  // The browser may keep a page that the user has left, with its token, and show it again after a logout.
  addEventListener("pagehide", () => (document.body.hidden = true));
  addEventListener("pageshow", (event) => event.persisted && ((isLoggingOut = true), location.reload()));
  arrive(go);
}

/** Load the web UI anew, which is the only sure way to forget the token and all that the views hold. */
export async function logOut() {
  if (!(await mayLeave(unfinished.size ? "An action is under way. Logging out stops it." : loss()))) return;
  isLoggingOut = true;
  sessionStorage.logouts = Number(mark().logouts) + 1;
  history.replaceState(mark(), "", "#/");
  document.body.hidden = true;
  location.reload();
}

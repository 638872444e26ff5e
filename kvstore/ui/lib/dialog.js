// The one modal dialog, for questions and for long values. It keeps what it was opened with while the view changes.

import { html, nothing } from "../lit-html.js";
import { update } from "./screen.js";

let open = null; // {content, confirmation, back, settle}

/**
 * Ask a question, and return true if the user has pressed the button `confirmation`. That button never has the focus at
 * first, so neither a repeated key nor Escape confirms.
 */
export function ask(content, confirmation, back = "Back") {
  closeDialog();
  update();
  return new Promise((settle) => (open = { content, confirmation, back, settle }));
}

/** Return an `ask` for use after a slow read. If the user has left the page by then, it declines without a question. */
export function askHere() {
  const { hash } = location;
  return async (...question) => location.hash === hash && ask(...question);
}

export const tell = (content) => ask(content, "", "Close");

export function closeDialog(isConfirmed = false) {
  open?.settle(isConfirmed);
  open = null;
  document.querySelector("dialog")?.close();
  update();
}

export function dialog() {
  if (!open) return nothing;
  const { content, confirmation, back } = open;
  return html`<dialog class="panel" @cancel=${() => closeDialog()}>
    <div class="question">${content}</div>
    <div class="buttons">
      <button autofocus @click=${() => closeDialog()}>${back}</button>
      ${confirmation ? html`<button class="danger" @click=${() => closeDialog(true)}>${confirmation}</button>` : nothing}
    </div>
  </dialog>`;
}

/** Call this after each redraw. */
export const showDialog = () => document.querySelector("dialog:not([open])")?.showModal();

// One press does one thing. Every button that sends a request is made here.

import { html } from "../lit-html.js";
import { ask } from "./dialog.js";
import { attempt, screen } from "./screen.js";

/** The second click of a double click, or a held key, may hit a button that the first has put there. */
function ignoreRepeats(event) {
  const isRepeat = event.type === "click" ? event.detail > 1 : event.repeat && event.key === "Enter";
  const isStepping = event.target.closest?.(".slider, .tools .quiet");
  const isNewLine = event.target.matches?.("textarea") && !event.ctrlKey && !event.metaKey;
  if (!isRepeat || isStepping || isNewLine || (event.type === "click" && !event.target.closest("button"))) return;
  event.preventDefault();
  event.stopPropagation();
}

addEventListener("click", ignoreRepeats, { capture: true });
addEventListener("keydown", ignoreRepeats, { capture: true });

/**
 * Return the listener for a button's click or a form's submission. The button is busy until `work` has ended, and an
 * error replaces those of earlier presses. `work` gets the button or the form.
 */
export const pressed = (work) => async (event) => {
  event.preventDefault();
  const { currentTarget: target } = event;
  const control = target.querySelector("button:not([type=button])") ?? target;
  if (control.disabled) return;
  const hadFocus = document.activeElement === control;
  Object.assign(control, { disabled: true, ariaBusy: "true" });
  screen.problems = [];
  await attempt(() => work(target));
  // The redraw comes first, so that the button cannot be pressed again with its old meaning.
  requestAnimationFrame(() => {
    Object.assign(control, { disabled: false, ariaBusy: null });
    if (hadFocus && document.activeElement === document.body) control.focus({ preventScroll: true });
  });
};

export const button = (label, work, kind = "") =>
  html`<button type="button" class=${kind} @click=${pressed(work)}>${label}</button>`;

/** A button for a destructive action. question: names what the action applies to. */
export const confirmButton = (label, question, confirmation, work) =>
  button(label, async () => (await ask(question, confirmation)) && work());

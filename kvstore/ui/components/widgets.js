// Templates that several views use.

import { html, nothing } from "../lit-html.js";
import { keyName, moment } from "../lib/format.js";
import { arePermissionsKnown, mayAdminister } from "../lib/permissions.js";
import { button } from "../lib/presses.js";
import { attempt, keyAddress, screen, update } from "../lib/screen.js";

const DEBOUNCE_MS = 200;

let searchTimer = 0;

export function loading() {
  const hasFailed = screen.poll?.error || screen.problems.length;
  return html`<p class="note">${hasFailed ? "This could not be read." : "Loading …"}</p>`;
}

/** Marks data that does not refresh itself. It belongs in the bar above the data, where a long list cannot hide it. */
export const asOf = (at, refresh) => html`<span class="note">As of ${moment(at)}. ${button("Refresh", refresh)}</span>`;

/** Stands in place of the buttons that the user may not use. */
export const readOnly = (what) =>
  arePermissionsKnown() ? html`<span class="note">You have no permission to change ${what}.</span>` : nothing;

/** The member leaves out what a user may not read, so an empty list does not prove that there is nothing. */
export function empty(content) {
  const limit = !mayAdminister() && arePermissionsKnown() ? html`<br />You see only what you may read.` : nothing;
  return html`<p class="empty">${screen.search ? "Nothing matches the search." : content}${limit}</p>`;
}

export const showMore = (load, note = "") =>
  html`<p>${button("Show more", () => load())} <span class="note">${note}</span></p>`;

/** True if one of the texts contains what the user has typed into the search field. */
export const matches = (...texts) =>
  texts.some((text = "") => text.toLowerCase().includes(screen.search.toLowerCase()));

/** A search field. reload: reads the view's data again, for a view that holds only a part of its list. */
export function searchField(label, reload = () => {}) {
  const onInput = ({ target }) => {
    screen.search = target.value;
    update();
    clearTimeout(searchTimer);
    searchTimer = setTimeout(() => attempt(reload), DEBOUNCE_MS);
  };
  return html`<input
    type="search"
    placeholder=${label}
    aria-label=${label}
    .value=${screen.search}
    @input=${onInput}
  />`;
}

/** tone: "good", "bad", "warn", "active", or "" for neutral. */
export const badge = (label, tone = "") => html`<span class="state ${tone}">${label}</span>`;

export const keyLink = (key, at) => html`<a class="mono" data-row href=${keyAddress(key, at)}>${keyName(key)}</a>`;

/**
 * A table that becomes a list of cards on a narrow screen.
 * columns: maps each heading to the CSS class of its cells. rows: an array of cells for each row.
 */
export function table(columns, rows) {
  const entries = Object.entries(columns);
  const cell = (content, at) => html`<td data-label=${entries[at][0]} class=${entries[at][1]}>${content}</td>`;
  return html`<div class="scroll">
    <table class="cards">
      <thead>
        <tr>
          ${entries.map(([heading, kind]) => html`<th scope="col" class=${kind}>${heading}</th>`)}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          (cells) =>
            html`<tr>
              ${cells.map(cell)}
            </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}

/** Links of which one is selected. options: [label, address, isSelected] for each link. */
export function tabs(label, options) {
  const link = ([text, href, isSelected]) =>
    html`<a class="button" href=${href} aria-current=${isSelected ? "true" : nothing}>${text}</a>`;
  return html`<nav class="tabs" aria-label=${label}>${options.map(link)}</nav>`;
}

// The frame around the views: navigation, login, keyboard shortcuts, and the footer with the kvctl commands.

import { html, nothing, render } from "./lit-html.js";
import { forgetAccess, incomplete, logIn, session } from "./lib/api.js";
import { recorded } from "./lib/commands.js";
import { dialog, showDialog } from "./lib/dialog.js";
import { moment } from "./lib/format.js";
import { logOut, navigateWith } from "./lib/navigation.js";
import { expirePermissions } from "./lib/permissions.js";
import { pressed } from "./lib/presses.js";
import { attempt, drawWith, parsed, screen, staleness, update } from "./lib/screen.js";
import * as changes from "./views/changes.js";
import * as durations from "./views/durations.js";
import * as keys from "./views/keys.js";
import * as leases from "./views/leases.js";
import * as members from "./views/members.js";
import * as metrics from "./views/metrics.js";
import * as quotas from "./views/quotas.js";
import * as runs from "./views/runs.js";
import * as schedules from "./views/schedules.js";
import * as tasks from "./views/tasks.js";
import * as topics from "./views/topics.js";

const VIEWS = { members, keys, changes, tasks, runs, durations, schedules, topics, leases, metrics, quotas };
const NAMES = Object.keys(VIEWS);
const SCHEMES = ["light dark", "light", "dark"]; // the first follows the system setting
const LOOPBACK = /^(localhost|127\..*|\[::1\])$/;

let name = "";
let query = {};
let leaving = new AbortController();
let isBroken = false; // the view could not open its URL, and still holds the previous page
let isListOpen = false;
let copied = "";
let loginError = "";

async function go() {
  leaving.abort();
  forgetAccess();
  expirePermissions();
  incomplete.warning = "";
  leaving = new AbortController();
  const { signal } = leaving;
  [name, query] = parsed(location.hash);
  if (!Object.hasOwn(VIEWS, name)) name = NAMES[0];
  Object.assign(screen, { poll: null, search: "", problems: [] });
  // What was typed into a form but not applied would look like a part of the next page.
  for (const form of document.querySelectorAll("main form:not(.editor, .signal, .login, [role=search])"))
    form.reset();
  isBroken = false;
  update();
  await attempt(() =>
    VIEWS[name].open(query, signal).catch((error) => {
      isBroken = true;
      throw new Error(`This URL is invalid. ${error.message}`);
    }),
  );
}

function frame() {
  return html`
    ${dialog()}
    <header>
      <a class="brand" href="#/"><img src="icon.svg" alt="" width="24" height="24" />kvstore</a>
      <nav aria-label="Views">
        ${NAMES.map(
          (one, at) =>
            html`<a
              href="#/${one}"
              aria-current=${one === name ? "page" : nothing}
              title=${at < 9 ? `${VIEWS[one].title} (${at + 1})` : nothing}
              >${VIEWS[one].title}</a
            >`,
        )}
      </nav>
      <div class="tools">
        ${session.user ? html`<button @click=${logOut}>Log out <bdi>${session.user}</bdi></button>` : nothing}
        <button class="quiet" @click=${nextScheme} title="Theme: system, light or dark" aria-label="Theme">◐</button>
      </div>
    </header>
    <main class=${staleness() && !session.mustLogIn ? "stale" : ""}>
      ${session.mustLogIn ? logInForm() : [banners(), isBroken ? nothing : VIEWS[name].view()]}
    </main>
    <footer>${session.mustLogIn ? nothing : commands()}</footer>
  `;
}

function banners() {
  const [reason, at] = [staleness(), screen.poll?.at];
  const dismissible = ({ text }) => {
    const dismiss = () => ((screen.problems = screen.problems.filter((one) => one.text !== text)), update());
    return banner(text, html`<button @click=${dismiss}>Dismiss</button>`);
  };
  return html`<div class="banners">
    ${reason ? banner(at ? `Out of date since ${moment(at)}. ${reason}` : reason) : nothing}
    ${screen.problems.map(dismissible)}
    ${incomplete.warning ? html`<p class="warning banner" role="status">Warning: ${incomplete.warning}</p>` : nothing}
  </div>`;
}

function banner(text, button = nothing) {
  return html`<p class="problem banner" role="alert">
    <span>${text}</span>
    <button @click=${go}>Reload</button>
    ${button}
    ${text.includes("permission denied") ? html`<button @click=${changeUser}>Log in as another user</button>` : nothing}
  </p>`;
}

function changeUser() {
  if (session.user) return logOut();
  session.mustLogIn = true;
  return update();
}

/** After a token has expired, the views still hold their user's data and drafts, so another user must log out first. */
function logInForm() {
  const isInsecure = location.protocol === "http:" && !LOOPBACK.test(location.hostname);
  return html`<form class="login panel" @submit=${pressed(enter)}>
    <h1>Log in</h1>
    ${session.refusal ? html`<p class="problem" role="alert">Single sign-on failed. ${session.refusal}</p>` : nothing}
    ${loginError ? html`<p class="problem" role="alert">${loginError}</p>` : nothing}
    ${session.user ? html`<p class="note">Your login has expired. To continue as another user, log out.</p>` : nothing}
    <label>
      User
      <input name="user" autocomplete="username" autofocus required ?readonly=${session.user} value=${session.user} />
    </label>
    <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
    ${
      isInsecure
        ? html`<p class="warning">This connection does not use TLS. The password is sent unencrypted.</p>`
        : nothing
    }
    <button class="primary">Log in</button>
    <p class="note">
      Use the same credentials as for <code>kvctl --user</code>. Closing or reloading the tab logs you out.
    </p>
  </form>`;
}

async function enter(form) {
  const { user, password } = Object.fromEntries(new FormData(form));
  try {
    await logIn(session.user || user, password);
    loginError = "";
    go();
  } catch (error) {
    loginError = error.message;
  }
}

function commands() {
  if (!recorded.length) return nothing;
  const listed = isListOpen ? recorded : recorded.slice(0, 1);
  return html`
    <button
      class="fold quiet"
      aria-expanded=${isListOpen}
      title="Command history"
      @click=${() => ((isListOpen = !isListOpen), update())}
    >
      ${isListOpen ? "▾" : "▴"}
    </button>
    <span class="note">Equivalent command</span>
    <ul class=${isListOpen ? "" : "collapsed"} aria-label="Equivalent commands">
      ${listed.map(
        (command) =>
          html`<li>
            <pre>${command.split("\n").map((line, at) => html`${at ? "\n" : ""}<span>${line}</span>`)}</pre>
            <button @click=${() => copy(command)}>${copied === command ? "Copied" : "Copy"}</button>
          </li>`,
      )}
    </ul>
  `;
}

async function copy(command) {
  // Browsers offer the clipboard only over TLS or on localhost. Elsewhere, select the text for the user to copy.
  const done = await navigator.clipboard?.writeText(command).then(
    () => true,
    () => false,
  );
  copied = done ? command : "";
  isListOpen ||= !done; // the collapsed footer joins the lines of a command
  const shown = [...document.querySelectorAll("footer pre")].find((one) => one.textContent === command);
  if (!done && shown) getSelection().selectAllChildren(shown);
  update();
}

function nextScheme() {
  const next = SCHEMES[(SCHEMES.indexOf(localStorage.scheme) + 1 || 1) % SCHEMES.length];
  localStorage.scheme = next;
  document.documentElement.style.colorScheme = next;
}

const isTyping = (target) => target.matches("input, textarea, select");

/** Digits open a view, / focuses the search, up and down move between rows, and Escape leaves a field. */
function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
  const { key, target } = event;
  if (key === "Escape" && isTyping(target)) target.blur();
  if (isTyping(target)) return;
  const rows = [...document.querySelectorAll("[data-row]")];
  const at = rows.indexOf(document.activeElement);
  const steps = { ArrowDown: 1, ArrowUp: -1, j: 1, k: -1 };
  if (NAMES[Number(key) - 1]) location.hash = `#/${NAMES[Number(key) - 1]}`;
  else if (key === "/") document.querySelector("input[type=search]")?.focus();
  else if (key in steps && rows.length) rows[Math.min(rows.length - 1, Math.max(0, at + steps[key]))].focus();
  else return;
  event.preventDefault();
}

if (SCHEMES.includes(localStorage.scheme)) document.documentElement.style.colorScheme = localStorage.scheme;
drawWith(() => (render(frame(), document.body), showDialog()));
addEventListener("keydown", onKey);
navigateWith(go);

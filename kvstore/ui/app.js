// The frame around the views: where one is, who is logged in, and the commands.

import { html, nothing, render } from "./lit-html.js";
import { logIn, logOut, session } from "./api.js";
import { told } from "./commands.js";
import { attempt, drawWith, parsed, screen, update } from "./screen.js";
import * as changes from "./changes.js";
import * as keys from "./keys.js";
import * as leases from "./leases.js";
import * as members from "./members.js";
import * as rates from "./metrics.js";
import * as tasks from "./tasks.js";
import * as topics from "./topics.js";

const VIEWS = { members, keys, changes, tasks, topics, leases, rates };
const NAMES = Object.keys(VIEWS);
const SCHEMES = ["light dark", "light", "dark"]; // the first one is the system's
const LOOPBACK = /^(localhost|127\..*|\[::1\])$/;

let name = "";
let query = {};
let leaving = new AbortController();
let isListOpen = false;
let copied = "";
let refusal = ""; // of a login

async function go() {
  leaving.abort();
  leaving = new AbortController();
  const { signal } = leaving;
  [name, query] = parsed(location.hash);
  if (!Object.hasOwn(VIEWS, name)) name = NAMES[0];
  screen.problem = "";
  update();
  await attempt(() => VIEWS[name].open(query, signal));
}

function frame() {
  return html`
    <header>
      <a class="brand" href="#/"><img src="icon.svg" alt="" width="24" height="24" />kvstore</a>
      <nav aria-label="Views">
        ${NAMES.map(
          (one, at) =>
            html`<a
              href="#/${one}"
              aria-current=${one === name ? "page" : nothing}
              title="${VIEWS[one].title} (${at + 1})"
              >${VIEWS[one].title}</a
            >`,
        )}
      </nav>
      <div class="tools">
        ${session.user ? html`<button @click=${leave} title="Log out">${session.user} ⏏</button>` : nothing}
        <button @click=${nextScheme} title="Light, dark, or as the system has it" aria-label="Colours">◐</button>
      </div>
    </header>
    <main>${session.mustLogIn ? logInForm() : [problem(), VIEWS[name].page()]}</main>
    <footer>${commands()}</footer>
  `;
}

function problem() {
  if (!screen.problem) return nothing;
  return html`<p class="problem" role="alert">
    ${screen.problem}
    <button @click=${go}>Try again</button>
    ${
      screen.problem.includes("permission denied")
        ? html`<button @click=${() => ((session.mustLogIn = true), update())}>Log in as somebody else</button>`
        : nothing
    }
  </p>`;
}

function logInForm() {
  const isOpen = location.protocol === "http:" && !LOOPBACK.test(location.hostname);
  return html`<form class="login panel" @submit=${enter}>
    <h1>Log in</h1>
    ${refusal ? html`<p class="problem" role="alert">${refusal}</p>` : nothing}
    <label>User <input name="user" autocomplete="username" autofocus required .value=${session.user} /></label>
    <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
    ${
      isOpen
        ? html`<p class="warning">This connection has no TLS: others on the way can read the password.</p>`
        : nothing
    }
    <button class="primary">Log in</button>
    <p class="note">As for <code>kvctl --user</code>. Closing or reloading the page logs you out.</p>
  </form>`;
}

async function enter(event) {
  event.preventDefault();
  const { user, password } = Object.fromEntries(new FormData(event.target));
  try {
    await logIn(user, password);
    refusal = "";
    go();
  } catch (error) {
    refusal = error.message;
    update();
  }
}

function leave() {
  logOut();
  go();
}

function commands() {
  if (!told.length) return nothing;
  const listed = isListOpen ? told : told.slice(0, 1);
  return html`
    <button
      class="fold"
      aria-expanded=${isListOpen}
      title="Earlier commands"
      @click=${() => ((isListOpen = !isListOpen), update())}
    >
      ${isListOpen ? "▾" : "▴"}
    </button>
    <ul aria-label="The same with kvctl">
      ${listed.map(
        (command) =>
          html`<li>
            <pre>${command}</pre>
            <button @click=${() => copy(command)} title="Copy">${copied === command ? "copied" : "copy"}</button>
          </li>`,
      )}
    </ul>
  `;
}

async function copy(command) {
  // Browsers only have a clipboard for pages with TLS or of this machine. Elsewhere the text is selected.
  const done = await navigator.clipboard?.writeText(command).then(
    () => true,
    () => false,
  );
  copied = done ? command : "";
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

/** 1 to 9: a view. /: the search. Up and down: from row to row. Escape: leave a field. */
function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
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
drawWith(() => render(frame(), document.body));
addEventListener("hashchange", go);
addEventListener("keydown", onKey);
go();

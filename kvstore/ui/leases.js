// Leases: what deletes its keys when nobody keeps it alive.

import { html, nothing } from "./lit-html.js";
import { call } from "./api.js";
import { fromBase64 } from "./bytes.js";
import { kvctl, tell } from "./commands.js";
import { address, attempt, every, update } from "./screen.js";
import { count, id, idOf, keyName, span } from "./format.js";

const PAGE = 25; // each of them is asked for by itself
const MILLISECONDS = 3000;
const KEYS_MAX = 20;

export const title = "Leases";

const state = { only: "", ids: null, most: PAGE, leases: new Map(), sure: "" };

export async function open(query, signal) {
  Object.assign(state, { only: query.id ?? "", most: PAGE, sure: "" });
  tell(state.only ? kvctl(["lease", "timetolive", "--keys", state.only]) : kvctl(["lease", "list"]));
  await every(MILLISECONDS, signal, () => read(signal));
}

async function read(signal) {
  const { leases = [] } = state.only
    ? { leases: [{ ID: idOf(state.only) }] }
    : await call("lease/leases", {}, signal);
  const ids = leases.map(({ ID }) => ID);
  const found = await Promise.all(
    ids.slice(0, state.most).map((ID) => call("lease/timetolive", { ID, keys: true }, signal)),
  );
  state.leases = new Map(found.map((lease, at) => [ids[at], lease]));
  state.ids = ids;
}

export function page() {
  const { ids, leases, most, only } = state;
  if (ids === null) return html`<p class="note">Reading …</p>`;
  return html`
    <h1>
      ${
        only
          ? html`Lease ${only} <small><a href=${address("leases")}>all leases</a></small>`
          : `${count(ids.length)} ${ids.length === 1 ? "lease" : "leases"}`
      }
    </h1>
    ${only ? nothing : granting()}
    ${
      ids.length
        ? html`<table class="cards">
            <thead>
              <tr>
                <th>Lease</th>
                <th>Ends in</th>
                <th>Keys</th>
                <th></th>
              </tr>
            </thead>
            <tbody>
              ${[...leases].map(row)}
            </tbody>
          </table>`
        : html`<p class="note">A program asks for a lease, and keeps it alive while it runs. There is none.</p>`
    }
    ${ids.length > most ? html`<p><button @click=${more}>Show more</button></p>` : nothing}
  `;
}

function granting() {
  return html`<form class="bar" @submit=${grant}>
    <input name="ttl" type="number" min="1" max="9000000000" required placeholder="Seconds" aria-label="Seconds" />
    <button>New lease</button>
  </form>`;
}

function grant(event) {
  event.preventDefault();
  const { value: TTL } = event.target.elements.ttl;
  return attempt(async () => {
    tell(kvctl(["lease", "grant", TTL]));
    await call("lease/grant", { TTL });
    await read();
  });
}

function more() {
  state.most += PAGE;
  attempt(() => read());
}

function row([decimal, { TTL: left = "0", grantedTTL: granted = "0", keys = [] }]) {
  const name = id(decimal);
  const isGone = Number(left) < 0;
  return html`<tr>
    <td data-label="Lease" class="mono">${name}</td>
    <td data-label="Ends in">
      ${isGone ? "has ended" : html`${span(Number(left))}<small>of ${span(Number(granted))}</small>`}
    </td>
    <td data-label="Keys" class="mono">
      ${keys.slice(0, KEYS_MAX).map((key) => keyLink(fromBase64(key)))}
      ${keys.length > KEYS_MAX ? html`<small>and ${count(keys.length - KEYS_MAX)} more</small>` : nothing}
    </td>
    <td>${isGone ? nothing : revoking(decimal, name, keys.length)}</td>
  </tr>`;
}

function keyLink(key) {
  return html`<div>
    <a href=${address("keys", { in: key.slice(0, key.lastIndexOf("/") + 1), key })}>${keyName(key)}</a>
  </div>`;
}

function revoking(decimal, name, keys) {
  if (state.sure !== decimal) return html`<button @click=${() => ((state.sure = decimal), update())}>End it</button>`;
  return html`<button class="danger" @click=${() => revoke(decimal, name)}>
    Yes, ${keys ? `delete ${count(keys)} ${keys === 1 ? "key" : "keys"}` : "end it"}
  </button>`;
}

function revoke(ID, name) {
  return attempt(async () => {
    tell(kvctl(["lease", "revoke", name]));
    await call("lease/revoke", { ID });
    await read();
  });
}

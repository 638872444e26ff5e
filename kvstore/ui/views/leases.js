// The Leases view: each lease with its remaining TTL and its keys.

import { html, nothing } from "../lit-html.js";
import { call } from "../lib/api.js";
import { fromBase64 } from "../lib/bytes.js";
import { kvctl, record } from "../lib/commands.js";
import { count, id, idOf, plural, span } from "../lib/format.js";
import { mayWrite } from "../lib/permissions.js";
import { confirmButton, pressed } from "../lib/presses.js";
import { address, every } from "../lib/screen.js";
import { perform } from "../lib/writes.js";
import { empty, keyLink, loading, matches, readOnly, searchField, showMore, table } from "../components/widgets.js";

const PAGE = 25; // each lease needs its own request
const POLL_MS = 3000;
const KEYS_MAX = 20;
const COLUMNS = { "Lease ID": "mono fit", "Expires in": "fit", TTL: "fit", Keys: "wide", "": "actions" };

export const title = "Leases";

const state = { only: "", ids: null, total: 0, limit: PAGE, leases: new Map() };

export async function open(query, signal) {
  Object.assign(state, { only: query.id ?? "", ids: null, limit: PAGE });
  record(state.only ? kvctl(["lease", "timetolive", "--keys"], state.only) : kvctl(["lease", "list"]));
  await every(POLL_MS, signal, () => read(signal));
}

async function read(signal) {
  const { leases = [] } = state.only ? { leases: [{ ID: idOf(state.only) }] } : await call("keys/leases", {}, signal);
  const ids = leases.map(({ ID }) => ID).filter((ID) => matches(id(ID)));
  const found = await Promise.all(
    ids.slice(0, state.limit).map((ID) => call("lease/timetolive", { ID, keys: true }, signal)),
  );
  state.leases = new Map(found.map((lease, at) => [ids[at], lease]));
  Object.assign(state, { ids, total: leases.length });
}

export function view() {
  const { ids, leases, limit, only, total } = state;
  if (ids === null) return loading();
  const matching = ids.length < total ? `${count(ids.length)} of ` : "";
  return html`
    <div class="bar">
      <h1>${only ? `Lease ${only}` : matching + plural(total, "lease")}</h1>
      ${only ? nothing : searchField("Search by lease ID", read)}
      ${only ? html`<a class="button" href=${address("leases")}>All leases</a>` : grantForm()}
    </div>
    ${
      ids.length
        ? table(COLUMNS, [...leases].map(cells))
        : empty("No leases. A key that is attached to a lease is deleted when the lease expires.")
    }
    ${ids.length > limit ? showMore(() => ((state.limit += PAGE), read())) : nothing}
  `;
}

function grantForm() {
  return html`<form class="inline" autocomplete="off" @submit=${pressed(grant)}>
    <label for="ttl">TTL in seconds</label>
    <input id="ttl" name="ttl" type="number" min="1" max="9000000000" required />
    <button>Grant lease</button>
  </form>`;
}

function grant(form) {
  const { value: TTL } = form.elements.ttl;
  return perform("lease/grant", { TTL }, kvctl(["lease", "grant", TTL]), () => (form.reset(), read()));
}

function cells([ID, { TTL: left = "0", grantedTTL: granted = "0", keys = [] }]) {
  const name = id(ID);
  if (Number(left) < 0) return [name, "expired", "–", "–", nothing];
  const confirmation = keys.length ? `Revoke and delete ${plural(keys.length, "key")}` : "Revoke this lease";
  return [
    name,
    span(Number(left)),
    span(Number(granted)),
    html`${keys.length ? keys.slice(0, KEYS_MAX).map((key) => html`<div>${keyLink(fromBase64(key))}</div>`) : "–"}
    ${keys.length > KEYS_MAX ? html`<small>and ${count(keys.length - KEYS_MAX)} more</small>` : nothing}`,
    keys.every((key) => mayWrite(fromBase64(key)))
      ? confirmButton("Revoke", `Revoke the lease ${name}?`, confirmation, () => revoke(ID, keys))
      : readOnly("its keys"),
  ];
}

/** A revocation cannot have a condition, so the keys are read again after the confirmation. */
async function revoke(ID, shownKeys) {
  const [{ keys = [] }, confirmed] = [await call("lease/timetolive", { ID, keys: true }), new Set(shownKeys)];
  if (keys.every((key) => confirmed.has(key)))
    return perform("lease/revoke", { ID }, kvctl(["lease", "revoke", id(ID)]), read);
  await read();
  throw new Error("Not revoked. The lease has gained a key since it was shown.");
}

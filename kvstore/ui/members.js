// Who is there, who leads, who lags, and what the leader will do next about its members.

import { html, nothing } from "./lit-html.js";
import { call } from "./api.js";
import { kvctl, tell } from "./commands.js";
import { every } from "./screen.js";
import { count, id, size, span } from "./format.js";

const MILLISECONDS = 2000;

export const title = "Members";

let peers = [];
let status = null; // of the asked member

export async function open(_, signal) {
  tell(kvctl(["peers", "--watch"]));
  await every(MILLISECONDS, signal, async () => {
    // The second one needs a right that not every user has, and a member that is well.
    const [found, own] = await Promise.all([
      call("cluster/peers", {}, signal),
      call("maintenance/status", {}, signal).catch(() => null),
    ]);
    peers = (found.peers ?? []).toSorted((a, b) => (a.member.name ?? "").localeCompare(b.member.name ?? ""));
    status = own;
  });
}

export function page() {
  if (!peers.length) return html`<p class="note">Asking the members …</p>`;
  return html`
    <h1>${summary()}</h1>
    ${status?.errors?.map((error) => html`<p class="problem" role="alert">${error}</p>`)}
    <table class="cards">
      <thead>
        <tr>
          <th>Member</th>
          <th>State</th>
          <th>Behind</th>
          <th>Reaches</th>
          <th>Version</th>
          <th>For clients</th>
        </tr>
      </thead>
      <tbody>
        ${peers.map(row)}
      </tbody>
    </table>
    ${status ? store() : nothing}
  `;
}

function summary() {
  const voters = peers.filter(({ member }) => !member.isLearner);
  const well = peers.filter(({ answers }) => answers).length;
  const leader = peers.find((peer) => peer.answers && leads(peer));
  const reach = well === peers.length ? `All ${well} members answer` : `${well} of ${peers.length} members answer`;
  if (leader) return `${peers.length === 1 ? "One member" : reach}; ${nameOf(leader.member)} leads`;
  const needed = Math.floor(voters.length / 2) + 1;
  return `${reach}, and nobody leads: writes wait until ${needed} of ${voters.length} voters reach each other`;
}

function leads({ member, standing }) {
  return standing?.leader === member.ID;
}

function nameOf(member) {
  return member.name || id(member.ID);
}

function row(peer) {
  const { member, answers, standing, lag = "0", next } = peer;
  const state = !answers ? "silent" : leads(peer) ? "leads" : member.isLearner ? "learns" : "follows";
  const links = standing?.links ?? [];
  const lost = links.filter((link) => !link.answers);
  return html`<tr>
    <th data-label="Member">${nameOf(member)}<small>${id(member.ID)}</small></th>
    <td data-label="State">
      <span class="state ${state}">${state}</span>${next ? html`<small>${next}</small>` : nothing}
    </td>
    <td data-label="Behind">${!answers ? "?" : lag === "0" ? "up to date" : `${count(lag)} entries`}</td>
    <td data-label="Reaches">
      ${!standing ? "?" : lost.length ? `not ${lost.map(silence).join(", ")}` : links.length ? "all others" : "–"}
    </td>
    <td data-label="Version">${standing?.version ?? "?"}</td>
    <td data-label="For clients">${(member.clientURLs ?? []).map(pageOf)}</td>
  </tr>`;
}

function silence({ member, since_ms: since = "0" }) {
  const found = peers.find((peer) => peer.member.ID === member);
  return `${found ? nameOf(found.member) : id(member)} for ${span(Number(since) / 1000)}`;
}

/** A member serves this page, too. Its address is what an operator has typed, so only these two kinds become links. */
function pageOf(url) {
  return /^https?:\/\//.test(url) ? html`<a href="${url.replace(/\/$/, "")}/ui/">${url}</a> ` : url;
}

function store() {
  const { header, dbSize = 0, dbSizeQuota = 0, raftTerm } = status;
  const asked = peers.find(({ member }) => member.ID === header.member_id);
  return html`<dl class="facts">
    <dt>This page is from</dt>
    <dd>${asked ? nameOf(asked.member) : id(header.member_id)}</dd>
    <dt>Revision</dt>
    <dd>${count(header.revision)}</dd>
    <dt>Term</dt>
    <dd>${count(raftTerm)}</dd>
    <dt>Data</dt>
    <dd>${size(dbSize)}${Number(dbSizeQuota) > 0 ? ` of ${size(dbSizeQuota)}` : ""}</dd>
  </dl>`;
}

// The Members view: each member's role, replication lag and connectivity, and the leader's next membership change.

import { html, nothing } from "../lit-html.js";
import { call } from "../lib/api.js";
import { kvctl, record } from "../lib/commands.js";
import { count, id, milliseconds, moment, plural, size, span } from "../lib/format.js";
import { every, staleness } from "../lib/screen.js";
import { badge, loading, table } from "../components/widgets.js";

const POLL_MS = 2000;
const STATUS_TIMEOUT_MS = 4000;
const COLUMNS = { Member: "name", ID: "mono fit", Role: "", Lag: "", Connectivity: "", Version: "", "Client URLs": "" };

export const title = "Members";

let peers = [];
let status = null; // the status of the member that serves the web UI

export async function open(_, signal) {
  peers = [];
  record(kvctl(["peers", "--watch"]));
  await every(POLL_MS, signal, async () => {
    // The status is optional: it needs a healthy member and a permission that not every user has.
    const [found, own] = await Promise.all([
      call("cluster/peers", {}, signal),
      call("maintenance/status", {}, AbortSignal.timeout(STATUS_TIMEOUT_MS)).catch(() => null),
    ]);
    peers = (found.peers ?? []).toSorted((a, b) => (a.member.name ?? "").localeCompare(b.member.name ?? ""));
    status = own;
  });
}

export function view() {
  if (staleness()) {
    return html`<h1>The cluster's health is unknown</h1>
      ${peers.length ? table(COLUMNS, peers.map(unknownCells)) : nothing}`;
  }
  if (!peers.length) return loading();
  return html`
    <h1>${summary()}</h1>
    ${status?.errors?.map((error) => html`<p class="problem" role="alert">${error}</p>`)} ${shippedLog()}
    ${peers.map(unfitness)} ${peers.map(overload)} ${status ? statistics() : nothing}
    ${table(COLUMNS, peers.map(cells))}
  `;
}

function unfitness({ member, standing }) {
  return standing?.unfit ? html`<p class="problem" role="alert">${nameOf(member)} is ${standing.unfit}.</p>` : nothing;
}

function overload({ member, standing }) {
  if (!standing?.overload) return nothing;
  const { user, peer = "an unknown address", method } = standing.overload;
  const client = user ? `the user "${user}" at ${peer}` : peer;
  const cause = method ? `Most waiting calls are from ${client} (${method}).` : "";
  return html`<p class="problem" role="alert">${nameOf(member)} is overloaded, so clients take turns. ${cause}</p>`;
}

function summary() {
  const voters = peers.filter(({ member }) => !member.isLearner).length;
  const leader = peers.find((peer) => peer.answers && isLeader(peer));
  const reachable = `${peers.filter(({ answers }) => answers).length} of ${plural(peers.length, "member")} reachable`;
  if (leader) return `${reachable}; ${nameOf(leader.member)} is the leader`;
  return `${reachable}; no leader. Writes need a quorum of ${Math.floor(voters / 2) + 1} of ${plural(voters, "voter")}.`;
}

/** Say up to when the shipped log can be restored. The report of a stale member is preferred, a standby's last. */
function shippedLog() {
  const rank = ({ is_stale: isStale, is_standby: isStandby, problem }) => (problem || isStale ? 0 : isStandby ? 2 : 1);
  const found = peers.map(({ standing }) => standing?.shipping).filter(Boolean);
  const [shipping] = found.toSorted((a, b) => rank(a) - rank(b));
  if (!shipping) return nothing;
  if (shipping.problem) return html`<p class="problem" role="alert">Backups: ${shipping.problem}.</p>`;
  const { restorable_time: time, lag_ms: lag, is_stale: isStale } = shipping;
  const missing = lag ? `The writes of the last ${span(Math.ceil(lag / 1000))} are missing.` : "No write is missing.";
  const text = time ? `can be restored up to ${moment(milliseconds(time))}. ${missing}` : "cannot restore anything.";
  return isStale
    ? html`<p class="problem" role="alert">The shipped log is stale: it ${text} The members' logs give the cause.</p>`
    : html`<p>The shipped log ${text}</p>`;
}

function isLeader({ member, standing }) {
  return standing?.leader === member.ID;
}

function nameOf(member) {
  return member.name || id(member.ID);
}

function role(peer) {
  if (!peer.answers) return badge("unreachable", "bad");
  if (isLeader(peer)) return badge("leader", "good");
  return peer.member.isLearner ? badge("learner", "active") : badge("follower");
}

function cells(peer) {
  const { member, answers, standing, lag = "0", next } = peer;
  const links = standing?.links ?? [];
  const lost = links.filter((link) => !link.answers);
  return [
    nameOf(member),
    id(member.ID),
    html`${role(peer)} ${next ? html`<small>${next}</small>` : nothing}`,
    !answers ? "–" : lag === "0" ? "up to date" : plural(lag, "entry", "entries"),
    lost.length ? `cannot reach ${lost.map(lostPeer).join(", ")}` : links.length ? "reaches all peers" : "–",
    standing?.version ?? "–",
    (member.clientURLs ?? []).map(uiLink),
  ];
}

/** The row of a member whose health is unknown. It keeps its links, because that member's own web UI may work. */
function unknownCells({ member }) {
  return [nameOf(member), id(member.ID), badge("unknown"), "–", "–", "–", (member.clientURLs ?? []).map(uiLink)];
}

function lostPeer({ member, since_ms: since = "0" }) {
  const found = peers.find((peer) => peer.member.ID === member);
  return `${found ? nameOf(found.member) : id(member)} (${span(Number(since) / 1000)})`;
}

/** Link to a member's own web UI. An operator can advertise any URL, so only http and https become links. */
function uiLink(url) {
  return /^https?:\/\//.test(url) ? html`<a href="${url.replace(/\/$/, "")}/ui/">${url}</a> ` : url;
}

function statistics() {
  const { header, dbSize = 0, dbSizeQuota = 0, raftTerm } = status;
  const own = peers.find(({ member }) => member.ID === header.member_id);
  const figure = (name, value) =>
    html`<div class="panel">
      <dt>${name}</dt>
      <dd>${value}</dd>
    </div>`;
  const quota = Number(dbSizeQuota) > 0 ? html` <small>of ${size(dbSizeQuota)}</small>` : nothing;
  return html`<dl class="statistics">
    ${figure("Connected to", own ? nameOf(own.member) : id(header.member_id))}
    ${figure("Revision", count(header.revision))} ${figure("Raft term", count(raftTerm))}
    ${figure("Database size", [size(dbSize), quota])}
  </dl>`;
}

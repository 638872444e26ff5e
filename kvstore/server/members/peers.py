"""Tracks the other members, their addresses, and which of them may connect to this member.

    table      the members in the state that this member has applied
    pending    members that an unapplied configuration in the log adds: Raft already counts them
    reported   the members according to a peer, while that list is newer than our table

The third list is for a member that is far behind, because it has just joined or was down for a long time. Its leader
may be a member that it does not know, and could only learn about from that leader's entries (Raft thesis 4.2.1). So it
accepts messages from unknown peers, but it needs their addresses to respond. Therefore two members exchange their
member lists (the Members RPC) whenever a stream between them opens, and the one that is behind adopts the other's.

Only harmful peers are rejected: removed members, which would keep campaigning, and members that have lost their data
directory. No leader replicates to them any more, so they learn the reason from the rejection, and exit.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from shlex import quote
from typing import Final, NamedTuple, final

import structlog

from kvstore.common.urls import peer_url_problem
from kvstore.errors import NO_LEADER, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import MemberChange, MemberPublish
from kvstore.pb.peer_pb2 import MemberRow, MembersRequest, MemberView
from kvstore.server.members.leader_calls import MEMBERS, LeaderCalls, parse_request, query
from kvstore.server.members.traffic import PeerTraffic
from kvstore.server.replica import Replica
from kvstore.state.cluster.members import ClusterTable, Member
from kvstore.version import ETCD_VERSION
from raft.core.membership import decode_configuration
from raft.errors import PeerRefused
from raft.transport.grpc import GrpcTransport, PeerIdentity
from raft.transport.identity import SOMEBODY_ELSE
from raft.types import Configuration, Index, NodeId

log = structlog.get_logger(__name__)

REMOVED_FILE: Final = "removed"  # a marker file in the data directory: this member was removed
VOTED_FILE: Final = "was-voter"  # marker file: this member was added after the bootstrap and has been a voter
# A removed member waits this long before it exits, so that it can still respond and the others can take over.
REMOVED_GRACE_SECONDS: Final = 1.0
LEAVING_ELECTIONS: Final = 2  # election timeouts to wait before closing the streams to a removed member
NEVER: Final = 2**64  # a log index that is never reached
LOOK_UP_SECONDS: Final = 1.0  # the timeout of a Members call, and the pause between two rounds of such calls
EMPTY_START: Final = "start it with an empty --data-dir and --initial-cluster-state=existing"
# A rejected member recognises the reason by these prefixes. Older releases match them exactly, so do not change them.
_REMOVED_PREFIX: Final = "this member has been removed from the cluster, for ever"
_LOST_DATA_PREFIX: Final = "this member has started from another data directory before"
_OF_ANOTHER_CLUSTER: Final = "belongs to cluster"  # part of the refusal in raft/transport/identity.py
REMOVED: Final = (
    f"{_REMOVED_PREFIX}; move its data directory away. To bring it back, add it as a new one (kvctl member add) and "
    f"{EMPTY_START}: kvctl member add NAME --peer-urls=URL; or start it with --join"
)


def endpoints_of(client_urls: Sequence[str]) -> str:
    """Return kvctl's --endpoints option for these members, which may not listen at kvctl's default endpoint."""
    return f" --endpoints={','.join(client_urls)}" if client_urls else ""


def lost_data(
    member_id: str = "ID", name: str = "NAME", peer_urls: Iterable[str] = ("URL",), client_urls: Sequence[str] = ()
) -> str:
    """Return the message for a member that has lost its data directory. `client_urls` are the other members' URLs."""
    endpoints = endpoints_of(client_urls)
    return (
        f"{_LOST_DATA_PREFIX}: what it had acknowledged is lost, so it must stay out; put the old data directory back. "
        f"If that is gone: kvctl member remove {member_id}{endpoints} && "
        f"kvctl member add {quote(name)} --peer-urls={','.join(peer_urls)}{endpoints}; then {EMPTY_START}"
    )


LOST_DATA: Final = lost_data()


def configuration_of(store: MvccStore) -> tuple[Configuration, bytes]:
    """The raft configuration at the applied index, and its context."""
    row = store.get(schema.META_CONFIGURATION)
    if row is not None:
        return decode_configuration(row)
    members = ClusterTable(store).members()  # no configuration row: the members have never changed
    voters = tuple(member.id for member in members if not member.is_learner)
    learners = tuple(member.id for member in members if member.is_learner)
    return Configuration(voters, learners), b""


def _with_raft_role(member: Member, configuration: Configuration) -> Member:
    """Return the member, marked as a learner if Raft's configuration lists it as one.

    This corrects the member rows of older releases, which did not record demotions.
    """
    is_learner = member.id in configuration.learners and member.id not in configuration.voters_outgoing
    if is_learner and not member.is_learner:
        return replace(member, is_learner=True)
    return member


class PeerLink(NamedTuple):
    member: NodeId
    is_connected: bool
    since: float  # the monotonic time at which `is_connected` last changed


class _Pending(NamedTuple):
    """A member that is being added."""

    member: Member
    completed_at: Index  # the log index that completes its addition


class _Leaving(NamedTuple):
    """A removed member, and the monotonic time until which its streams stay open."""

    member: Member
    until: float


@final
class ReportedMembers:
    """The member list that a peer had at log index `index`."""

    __slots__ = ("index", "members", "removed")

    def __init__(self, view: MemberView) -> None:
        """Raises ValueError if the view is invalid."""
        self.index: Index = view.index
        self.members = [Member.of(row.member, row.instance) for row in view.members]
        self.removed = list(view.removed)
        if not all(member.id and member.peer_urls for member in self.members):
            raise ValueError("a member without id or URLs")
        for member in self.members:
            for url in member.peer_urls:
                if problem := peer_url_problem(url):
                    raise ValueError(f"{url}: {problem}")


@final
class Peers:
    """This member's knowledge of its peers. Call `refresh` after the members in the state have changed."""

    def __init__(
        self, replica: Replica, calls: LeaderCalls, transport: GrpcTransport, reported: ReportedMembers | None
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._transport = transport
        self.traffic = PeerTraffic(transport)

        # This member
        is_initial = any(member.id == replica.member_id for member in replica.cluster.first())
        self._was_voter = is_initial or (replica.config.data_dir / VOTED_FILE).exists()
        self._is_removed = False
        self.is_stopping = False
        self.chosen_term = 0  # the last term whose leader an operator has chosen, as far as this member knows

        # The member lists
        self._table: dict[NodeId, Member] = {}
        self._pending: list[_Pending] = []
        self._reported = reported
        self._known_members: dict[NodeId, Member] = {}  # the three lists combined
        self._removed: set[NodeId] = set()
        self._leaving: dict[NodeId, _Leaving] = {}
        self._to_exchange: set[NodeId] = set()  # the peers with which to exchange lists next
        self._exchange_due = asyncio.Event()

        # The time at which each connected peer connected.
        self._connected: dict[NodeId, float] = {}
        # The time at which each peer last connected or disconnected, or first became known.
        self._link_changed_at: dict[NodeId, float] = {}
        # The error with which each peer has rejected this member.
        self._refusals: dict[NodeId, PeerRefused] = {}
        # The zone that each peer reported when it last connected.
        self._zones: dict[NodeId, str] = {}
        # The leader priority that each peer last reported.
        self._priorities: dict[NodeId, int] = {}

        calls.methods[MEMBERS] = self.answer
        self.refresh()

    # Queries for other components

    def table(self) -> list[Member]:
        """The members in the applied state, by id. The objects stay the same until the table changes."""
        return list(self._table.values())

    def row(self, node_id: NodeId) -> Member | None:
        """Look up a member in the applied state only."""
        return self._table.get(node_id)

    def member(self, node_id: NodeId) -> Member | None:
        """Look up a member in the applied state, or in the list of a peer that is ahead of this member."""
        return self._known_members.get(node_id)

    @property
    def own(self) -> Member | None:
        """This member's row. None before it has applied its own addition, and after its removal."""
        return self._table.get(self._replica.member_id)

    @property
    def forwards_as_learner(self) -> bool:
        """Whether this member serves clients while it is a learner.

        A demoted voter may do so, because its clients still call it.
        """
        config = self._replica.config
        return config.learner_forwards or (config.demoted_forwards and self._was_voter)

    def voters(self) -> list[Member]:
        return [member for member in self._table.values() if not member.is_learner]

    def name_of(self, node_id: NodeId) -> str:
        member = self._known_members.get(node_id)
        if member is not None and member.name:
            return member.name
        return f"{node_id:x}"

    def urls_of(self, node_id: NodeId) -> list[str]:
        member = self._known_members.get(node_id)
        return [] if member is None else list(member.peer_urls)

    def connected_since(self, node_id: NodeId) -> float | None:
        """Return the monotonic time in seconds at which the member connected, or None if it is not connected."""
        return self._connected.get(node_id)

    def answers(self, node_id: NodeId) -> bool:
        """Whether a member is connected to this member, or is this member."""
        return node_id == self._replica.member_id or node_id in self._connected

    def links(self) -> list[PeerLink]:
        """Return the state of the connection to each other member."""
        peers = [node_id for node_id in self._known_members if node_id != self._replica.member_id]
        return [PeerLink(peer, peer in self._connected, self._link_changed_at[peer]) for peer in peers]

    def zone_of(self, node_id: NodeId) -> str:
        """Return a member's zone, or "" if it has none or was never connected."""
        return self._replica.config.zone if node_id == self._replica.member_id else self._zones.get(node_id, "")

    def priority_of(self, node_id: NodeId) -> int:
        """Return another member's leader priority, or 0 if it was never connected."""
        return self._priorities.get(node_id, 0)

    def publication(self) -> MemberPublish:
        """Return this member's name, client URLs and instance, as the basis of a new MemberPublish. Raises KvError."""
        own = self.own
        if own is None or not own.name:
            raise NO_LEADER.fresh()  # `KvServer._publish` has not completed yet
        return MemberPublish(member=own.id, name=own.name, client_urls=own.client_urls, instance=own.instance)

    def is_pending(self, node_id: NodeId) -> bool:
        """Whether a configuration in the local log, possibly not committed yet, adds this node."""
        return any(addition.member.id == node_id for addition in self._pending)

    def table_and_pending(self) -> list[Member]:
        """The members in the applied state and those being added, which may already be starting."""
        pending = {addition.member.id: addition.member for addition in self._pending}
        return list((pending | self._table).values())

    def listed(self) -> list[Member]:
        """The members as clients see them, by id.

        A cluster with one voter also lists the members being added, because adding a second voter commits only after
        that voter has started. This is safe, because an entry on the only voter's disk cannot be undone.
        """
        members = self.table_and_pending() if len(self.voters()) == 1 else self.table()
        return sorted(members, key=lambda member: member.id)

    # Updating the member lists

    def refresh(self) -> None:
        """Rebuild the member lists and pass their URLs to the transport. Exit if this member has been removed."""
        former_members = self.table()
        self._read_table()
        self._combine_lists()
        if self._replica.member_id in self._removed:
            self.removed()

        now = self._replica.now()
        self._refusals = {peer: error for peer, error in self._refusals.items() if peer in self._known_members}
        self._link_changed_at = {peer: self._link_changed_at.get(peer, now) for peer in self._known_members}
        self._keep_streams_to([member for member in former_members if member.id in self._removed])
        self._update_transport()

    def _read_table(self) -> None:
        cluster = self._replica.cluster
        configuration, _ = configuration_of(self._replica.store)
        self._table = {member.id: _with_raft_role(member, configuration) for member in cluster.members()}
        self._remember_if_voter()
        self._removed = set(cluster.removed())
        # An earlier release could promote a removed member, which put that member back into Raft's configuration.
        for node_id in sorted(self._removed.intersection(configuration.members())):
            log.warning("a removed member still counts for the quorum; remove it again", member=f"{node_id:x}")

    def _combine_lists(self) -> None:
        applied = self._replica.store.applied_index
        if self._reported is not None and self._reported.index > applied:
            self._known_members = {member.id: member for member in self._reported.members}
            self._removed.update(self._reported.removed)
        else:
            self._reported = None
            self._known_members = dict(self._table)

        self._pending = [addition for addition in self._pending if addition.completed_at > applied]
        for addition in self._pending:
            self._known_members.setdefault(addition.member.id, addition.member)

    def _update_transport(self) -> None:
        members = list(self._known_members.values())
        members += [leaving.member for leaving in self._leaving.values()]
        urls = {member.id: list(member.peer_urls) for member in members if member.id != self._replica.member_id}
        self._transport.set_peers(urls)

    def _remember_if_voter(self) -> None:
        is_voter = self.own is not None and not self.own.is_learner
        if is_voter and not self._was_voter:
            self._was_voter = True
            with suppress(OSError):  # this runs during apply, which must not fail
                (self._replica.config.data_dir / VOTED_FILE).touch()

    def _keep_streams_to(self, removed: list[Member]) -> None:
        """Keep the streams to removed members open briefly, so that the leader can tell them of their removal.

        See raft/core/membership.py.
        """
        replica = self._replica
        now = replica.now()
        self._leaving = {node_id: leaving for node_id, leaving in self._leaving.items() if leaving.until > now}
        seconds = LEAVING_ELECTIONS * replica.config.election_timeout / 1000
        for member in removed:
            self._leaving[member.id] = _Leaving(member, now + seconds)

    def tick(self, now: float) -> None:
        """Close the streams to removed members when their time is up, and notice connects and disconnects."""
        if any(leaving.until <= now for leaving in self._leaving.values()):
            self.refresh()
        connected = self._transport.connected()
        if connected != self._connected.keys():
            self._update_connections(connected, now)

    def on_configuration(self, configurations: list[tuple[Index, Configuration, bytes]]) -> None:
        """Update the pending members after the configurations in the log have changed."""
        pending = []
        for number, (index, configuration, context) in enumerate(configurations, start=1):
            # A joint configuration does not change the table. Its added members stay pending until the final
            # configuration (C_new) is in the log.
            is_still_joint = configuration.voters_outgoing and number == len(configurations)
            completed_at = NEVER if is_still_joint else index
            # The context of a configuration is the encoded MemberChange that caused it, if any.
            if context and completed_at > self._replica.store.applied_index:
                change = MemberChange.FromString(context)
                if change.op == MemberChange.ADD:
                    pending.append(_Pending(Member.of(change.member), completed_at))
        self._pending = pending
        self.refresh()

    def _update_connections(self, connected: frozenset[NodeId], now: float) -> None:
        for node_id in sorted(connected - self._connected.keys()):
            log.info("peer connected", peer=self.name_of(node_id))
            self._connected[node_id] = self._link_changed_at[node_id] = now
            self._refusals.pop(node_id, None)
            self._schedule_exchange([node_id])
        for node_id in sorted(self._connected.keys() - connected):
            log.info("peer disconnected", peer=self.name_of(node_id))
            self.traffic.disconnects[node_id] += 1
            del self._connected[node_id]
            self._link_changed_at[node_id] = now

    # Rejecting peers and being rejected

    def check(self, peer: PeerIdentity) -> str | None:
        """Return why `peer`, a member of this cluster, is rejected, or None if it is accepted."""
        if peer.node_id in self._removed:
            return REMOVED
        member = self._known_members.get(peer.node_id)
        if member is None:  # our list may be outdated, so accept the peer and request newer lists
            self._schedule_exchange(list(self._known_members))
            return None
        # The instance identifies a member's data directory. It is 0 until the member has started for the first time.
        if member.instance in (0, peer.instance):
            return None
        return lost_data(f"{member.id:x}", member.name, member.peer_urls, self._replica.config.advertise_client_urls)

    def refused(self, error: PeerRefused) -> None:
        """Handle a peer's rejection of this member."""
        text = str(error)
        if _REMOVED_PREFIX in text:
            self._exit_as_removed()
        elif _LOST_DATA_PREFIX in text:
            self._replica.fail(error)
        elif SOMEBODY_ELSE in text:
            # Another member listens at that address now, so our table is stale. Get a newer list from the peers.
            self._schedule_exchange(list(self._known_members))
        else:
            peer_id, _, _ = text.partition(" ")  # the text is "ID at URL refused this node: REASON"
            self._refusals[int(peer_id, 16)] = error
            self._schedule_exchange(list(self._known_members))

    def removed(self) -> None:
        """Handle this member's permanent removal: exit after REMOVED_GRACE_SECONDS."""
        if self._is_removed:
            return
        self._is_removed = True
        log.info("this member was removed from the cluster")
        asyncio.get_running_loop().call_later(REMOVED_GRACE_SECONDS, self._exit_as_removed)

    def _exit_as_removed(self) -> None:
        """Exit, and leave a file that keeps systemd from restarting this member (deploy/kvstore.service)."""
        with suppress(OSError):
            (self._replica.config.data_dir / REMOVED_FILE).touch()
        self._replica.fail(PeerRefused(REMOVED))

    def _schedule_exchange(self, node_ids: list[NodeId]) -> None:
        self._to_exchange.update(node_ids)
        self._exchange_due.set()

    async def run(self) -> None:
        """Exchange lists of members with those in `_to_exchange`, until the server stops."""
        if self.own is None:
            self._schedule_exchange(list(self._known_members))
        while True:
            await self._exchange_due.wait()
            self._exchange_due.clear()
            peers = sorted(self._to_exchange - {self._replica.member_id})
            self._to_exchange = set()
            await asyncio.gather(*[self.exchange(node_id) for node_id in peers])
            self._exit_if_rejected()
            await asyncio.sleep(LOOK_UP_SECONDS)

    async def exchange(self, node_id: NodeId) -> None:
        """Send this member's view to a peer, and learn that of the peer."""
        request = MembersRequest(view=self.view()).SerializeToString()
        view = await query(self._calls.ask, node_id, MEMBERS, request, LOOK_UP_SECONDS, MemberView)
        if isinstance(view, KvError):
            log.debug("could not query the member list", peer=self.name_of(node_id), reason=str(view))
            # Retry, because this member or the peer may still need the other's list to find the leader.
            if node_id in self._connected:
                self._schedule_exchange([node_id])
            return
        self._zones[node_id] = view.zone
        self._priorities[node_id] = view.leader_priority
        self._adopt_if_newer(view)

    def _adopt_if_newer(self, view: MemberView) -> None:
        """Adopt a peer's member list if it is newer than both our own and the last one that was adopted."""
        known_index = self._replica.store.applied_index
        if self._reported is not None:
            known_index = max(known_index, self._reported.index)
        if view.cluster_id != self._replica.cluster_id or view.index <= known_index:
            return

        try:
            self._reported = ReportedMembers(view)
        except ValueError as error:
            log.warning("ignored an invalid member list from a peer", reason=str(error))
            return
        self.refresh()

    async def answer(self, raw: bytes) -> bytes:
        """Serve the RPC Members, which may also come from a member that is about to join."""
        request = parse_request(MembersRequest, raw)
        if request.HasField("view"):
            self._adopt_if_newer(request.view)
            # Update the peer's priority here too, because it may have restarted without a noticeable disconnect.
            if request.view.member in self._known_members:
                self._priorities[request.view.member] = request.view.leader_priority
                if request.view.chosen_term == self._replica.node.term:
                    self.chosen_term = request.view.chosen_term
        return self.view().SerializeToString()

    def view(self) -> MemberView:
        """Return this member's view of the cluster, with the features that its release supports."""
        cluster = self._replica.cluster
        return MemberView(
            cluster_id=self._replica.cluster_id,
            index=self._replica.store.applied_index,
            members=[
                MemberRow(member=member.message(), instance=member.instance) for member in self.table_and_pending()
            ],
            first=[member.message() for member in cluster.first()],
            removed=cluster.removed(),
            timeline=cluster.timeline(),
            version=ETCD_VERSION,
            has_tasks=True,
            has_history=True,
            has_subscriptions=True,
            has_prefix_ages=True,
            has_acks=True,
            # With --hold-feature-level, a member reports 0 as `feature_level`, and the level that it supports as
            # `held_level`.
            feature_level=0 if self._replica.config.hold_feature_level else schema.LEVEL_NEWEST,
            held_level=schema.LEVEL_NEWEST if self._replica.config.hold_feature_level else 0,
            has_history_state=self._replica.store.get(schema.HISTORY) is not None,
            zone=self._replica.config.zone,
            vote_after_ms=round(self._replica.config.vote_after * 1000),
            learner_forwards=self.forwards_as_learner,
            leader_priority=self._replica.config.leader_priority,
            is_stopping=self.is_stopping,
            lacks_majority=not self._reaches_majority(),
            chosen_term=self.chosen_term,
            member=self._replica.member_id,
        )

    def _reaches_majority(self) -> bool:
        voters = self.voters()
        connected = [voter for voter in voters if self.answers(voter.id)]
        return len(connected) > len(voters) // 2

    def _exit_if_rejected(self) -> None:
        """Exit if so many peers reject this member that the rest cannot be a quorum."""
        if self.own is None or not self._refusals:
            return
        accepting = len(self._known_members) - len(self._refusals)
        if accepting <= len(self._known_members) // 2:
            first_refusal = next(iter(self._refusals.values()))
            text = str(first_refusal)
            if _OF_ANOTHER_CLUSTER in text:
                text += (
                    ". Correct --initial-cluster, --initial-cluster-token or --data-dir. If this member has lost its "
                    "data directory, see docs/operations/membership.md#a-member-lost-its-disk. To join their cluster "
                    f"without this member's data, keep its directory, add it (kvctl member add) and {EMPTY_START}"
                )
            self._replica.fail(PeerRefused(text))

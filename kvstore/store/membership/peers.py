"""What the rest of the server looks up about members: who they are, where they are, and whether they are connected.

The *table* has the members in the state that this member has applied, one *row* for each. More members may be *known*:
those whose addition is still *pending* in the log, and those that a peer further ahead has reported (member_lists.py).
For example, a member that has just joined knows itself, but has no row until it has applied its own addition.
"""

from contextlib import suppress
from typing import Final, NamedTuple, final

import structlog

from kvstore.common import levels
from kvstore.common.headroom import is_disk_nearly_full
from kvstore.common.paths import exists
from kvstore.errors import NO_LEADER
from kvstore.pb.command_pb2 import MemberPublish
from kvstore.pb.peer_pb2 import MemberRow, MemberView
from kvstore.store.membership.connections import Connections
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_lists import MemberLists, ReportedMembers
from kvstore.store.membership.own_limits import limits_of
from kvstore.store.membership.rejections import Rejections
from kvstore.store.membership.traffic import PeerTraffic
from kvstore.store.membership.view_exchange import ViewExchange
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord
from kvstore.store.state.mvcc import schema
from kvstore.version import ETCD_VERSION
from raft.transport.grpc import GrpcTransport
from raft.types import Configuration, Index, NodeId

log = structlog.get_logger(__name__)

VOTED_FILE: Final = "was-voter"  # marker file: this member was added after the bootstrap and has been a voter


class PeerLink(NamedTuple):
    member: NodeId
    is_connected: bool
    since: float  # the monotonic time at which `is_connected` last changed


@final
class Peers:
    """Call `refresh` after the members in the state have changed."""

    def __init__(
        self, replica: Replica, calls: LeaderCalls, transport: GrpcTransport, reported: ReportedMembers | None
    ) -> None:
        self._replica = replica
        self.traffic = PeerTraffic(transport)
        self._lists = MemberLists(replica.store, replica.cluster, replica.cluster_id, reported)
        self._connections = Connections(replica, transport, self._lists, self.traffic)
        self.views = ViewExchange(
            replica, calls, self._lists, self._connections, own_view=self.view, on_list_adopted=self.refresh
        )
        self.rejections = Rejections(replica, self._lists, request_newer_lists=self.views.schedule_all)

        initial_ids = [member.id for member in replica.cluster.first()]
        self._was_voter = replica.member_id in initial_ids or exists(replica.config.data_dir / VOTED_FILE)
        self._shared_names: dict[str, list[str]] = {}  # the ids of the members of each name that is not unique
        # The server sets these two, and `view` tells the peers.
        self.is_stopping = False
        self.may_be_corrupt = True
        self.refresh()

    # The table

    def table(self) -> list[MemberRecord]:
        """The members in the applied state, by id. The objects stay the same until the table changes."""
        return list(self._lists.applied.values())

    def row(self, node_id: NodeId) -> MemberRecord | None:
        """Look up a member in the applied state only."""
        return self._lists.applied.get(node_id)

    @property
    def own(self) -> MemberRecord | None:
        """This member's row. None before it has applied its own addition, and after its removal."""
        return self._lists.applied.get(self._replica.member_id)

    def voters(self) -> list[MemberRecord]:
        return [member for member in self._lists.applied.values() if not member.is_learner]

    def learners(self) -> list[MemberRecord]:
        return [member for member in self._lists.applied.values() if member.is_learner]

    def member_at(self, peer_urls: list[str]) -> MemberRecord | None:
        """Return the member that has any of these URLs."""
        for member in self._lists.applied.values():
            if not set(peer_urls).isdisjoint(member.peer_urls):
                return member
        return None

    # The table and the pending members

    def is_pending(self, node_id: NodeId) -> bool:
        """Whether a configuration in the local log, possibly not committed yet, adds this node."""
        return any(addition.member.id == node_id for addition in self._lists.pending)

    def table_and_pending(self) -> list[MemberRecord]:
        """The members in the applied state and those being added, which may already be starting."""
        pending = {addition.member.id: addition.member for addition in self._lists.pending}
        return list((pending | self._lists.applied).values())

    def listed(self) -> list[MemberRecord]:
        """The members as clients see them, by id.

        A cluster with one voter also lists the members being added, because adding a second voter commits only after
        that voter has started. This is safe, because an entry on the only voter's disk cannot be undone.
        """
        members = self.table_and_pending() if len(self.voters()) == 1 else self.table()
        return sorted(members, key=lambda member: member.id)

    # All known members

    def known(self) -> list[MemberRecord]:
        return sorted(self._lists.known.values(), key=lambda member: member.id)

    @property
    def is_learner(self) -> bool:
        # `own` would be None until this member has applied its own addition.
        own = self._lists.known.get(self._replica.member_id)
        return own is not None and own.is_learner

    @property
    def is_new(self) -> bool:
        """Whether this member has not yet applied the entry that added it. It may then lack all keys and users."""
        return not self._replica.published.is_set() and self.own is None

    def name_of(self, node_id: NodeId) -> str:
        return self._lists.name_of(node_id)

    def urls_of(self, node_id: NodeId) -> list[str]:
        member = self._lists.known.get(node_id)
        return [] if member is None else list(member.peer_urls)

    def connected_since(self, node_id: NodeId) -> float | None:
        """Return the monotonic time in seconds at which the member connected, or None if it is not connected."""
        return self._connections.connected_at.get(node_id)

    def is_connected(self, node_id: NodeId) -> bool:
        """Whether a member is connected to this member, or is this member."""
        return node_id == self._replica.member_id or node_id in self._connections.connected_at

    def links(self) -> list[PeerLink]:
        """Return the state of the connection to each other member."""
        peers = [node_id for node_id in self._lists.known if node_id != self._replica.member_id]
        return [PeerLink(peer, self.is_connected(peer), self._connections.changed_at[peer]) for peer in peers]

    # What this member says about itself

    @property
    def forwards_as_learner(self) -> bool:
        """Whether this member serves clients while it is a learner.

        A demoted voter may do so, because its clients still call it.
        """
        config = self._replica.config
        return config.learner_forwards or (config.demoted_forwards and self._was_voter)

    @property
    def vote_after(self) -> float:
        """How long this member must keep up as a learner to be promoted. 0: only an operator promotes it."""
        config = self._replica.config
        if not config.vote_after and self._replica.member_id in self._lists.lenders:
            return config.lent_vote_after
        return config.vote_after

    def publication(self) -> MemberPublish:
        """Return this member's name, client URLs and instance, as the basis of a new MemberPublish. Raises KvError."""
        own = self.own
        if own is None or not own.name:
            raise NO_LEADER.fresh()  # this member has not published its name yet
        config = self._replica.config  # the row may still have the name and the URLs of the previous start
        return MemberPublish(
            member=own.id, name=config.name, client_urls=config.advertise_client_urls, instance=own.instance
        )

    def view(self) -> MemberView:
        """Return this member's view of the cluster, with the features that its release supports."""
        replica = self._replica
        config = replica.config
        rows = [MemberRow(member=member.message(), instance=member.instance) for member in self.table_and_pending()]
        return MemberView(
            # The cluster
            cluster_id=replica.cluster_id,
            index=replica.store.applied_index,
            members=rows,
            first=[member.message() for member in replica.cluster.first()],
            removed=replica.cluster.removed(),
            timeline=replica.cluster.timeline(),
            has_history_state=replica.store.get(schema.HISTORY) is not None,
            # What this release supports. A member of 0.7 reads the `has_` fields while the cluster is below the floor.
            version=ETCD_VERSION,
            has_tasks=True,
            has_history=True,
            has_subscriptions=True,
            has_prefix_ages=True,
            has_acks=True,
            # A hold never keeps the cluster below the floor, where this member would not serve.
            feature_level=levels.FLOOR if config.hold_feature_level else levels.NEWEST,
            held_level=levels.NEWEST if config.hold_feature_level else 0,
            # The settings that count towards the cluster's limits
            limits=limits_of(config),
            # What the autopilot needs to choose the voters and the leader
            member=replica.member_id,
            zone=config.zone,
            vote_after_ms=round(self.vote_after * 1000),
            learner_forwards=self.forwards_as_learner,
            leader_priority=config.leader_priority,
            is_stopping=self.is_stopping,
            is_suspect=self.may_be_corrupt,
            is_disk_nearly_full=is_disk_nearly_full(config.data_dir),
            lacks_majority=not self.reaches_majority(),
            chosen_term=self.views.chosen_term,
        )

    def reaches_majority(self) -> bool:
        voters = self.voters()
        connected = [voter for voter in voters if self.is_connected(voter.id)]
        return len(connected) > len(voters) // 2

    # Staying up to date

    async def run(self) -> None:
        await self.views.run(after_round=self.rejections.exit_if_rejected)

    def tick(self, now: float) -> None:
        if self._connections.has_streams_to_close(now):
            self.refresh()
        for newly_connected in self._connections.poll(now):
            self.rejections.on_connected(newly_connected)
            self.views.schedule([newly_connected])

    def on_configuration(self, configurations: list[tuple[Index, Configuration, bytes]]) -> None:
        """Raft calls this when the configurations in its log have changed."""
        self._lists.set_pending(configurations)
        self.refresh()

    def refresh(self) -> None:
        """Rebuild the member lists and pass their URLs to the transport. Exit if this member has been removed."""
        former_members = self.table()
        self._lists.rebuild()
        self._remember_if_voter()
        self._warn_of_shared_names()
        self.rejections.on_members_changed()
        newly_removed = [member for member in former_members if member.id in self._lists.removed]
        self._connections.refresh(newly_removed)

    def _remember_if_voter(self) -> None:
        is_voter = self.own is not None and not self.own.is_learner
        if is_voter and not self._was_voter:
            self._was_voter = True
            with suppress(OSError):  # this runs during apply, which must not fail
                (self._replica.config.data_dir / VOTED_FILE).touch()

    def _warn_of_shared_names(self) -> None:
        """Every member warns, and so both a member that has joined under a name in use and those that it has joined."""
        ids_by_name: dict[str, list[str]] = {}
        for member in self.known():
            if member.name:
                ids_by_name.setdefault(member.name, []).append(f"{member.id:x}")
        shared_names = {name: ids for name, ids in ids_by_name.items() if len(ids) > 1}
        for name, ids in shared_names.items():
            if ids != self._shared_names.get(name):
                log.warning("several members have the same name; remove the one that is gone", name=name, members=ids)
        self._shared_names = shared_names

"""The three lists from which this member knows the cluster's members.

    applied    the members in the state that this member has applied
    pending    members that an unapplied configuration in the log adds: Raft already counts them
    reported   the members according to a peer, while that list is newer than the applied one

The third list is for a member that is far behind, because it has just joined or was down for a long time. Its leader
may be a member that it does not know, and could only learn about from that leader's entries (Raft thesis 4.2.1). So it
accepts messages from unknown peers, but it needs their addresses to respond.
"""

from dataclasses import replace
from typing import NamedTuple, final

import structlog

from kvstore.common.urls import peer_url_problem
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore
from raft.core.membership import decode_configuration
from raft.types import Configuration, Index, NodeId

log = structlog.get_logger(__name__)


class Addition(NamedTuple):
    """A member that is being added."""

    member: MemberRecord
    completed_at: Index | None  # the index of the entry that completes the addition; None until that is in the log

    def is_applied(self, applied_index: Index) -> bool:
        return self.completed_at is not None and self.completed_at <= applied_index


@final
class ReportedMembers:
    """The member list that a peer had at log index `index`."""

    __slots__ = ("index", "members", "removed")

    def __init__(self, view: MemberView) -> None:
        """Raises ValueError if the view is invalid."""
        check_view(view)
        self.index: Index = view.index
        self.members = [MemberRecord.of(row.member, row.instance) for row in view.members]
        self.removed = list(view.removed)


def check_view(view: MemberView) -> None:
    """Raise ValueError unless every member in a peer's list has an id and valid URLs."""
    members = [MemberRecord.of(row.member) for row in view.members]
    if not all(member.id and member.peer_urls for member in members):
        raise ValueError("a member without id or URLs")
    for member in members:
        for url in member.peer_urls:
            if problem := peer_url_problem(url):
                raise ValueError(f"{url}: {problem}")


@final
class MemberLists:
    """Call `rebuild` after any of the three lists has changed."""

    def __init__(
        self, store: MvccStore, cluster: ClusterTable, cluster_id: int, reported: ReportedMembers | None
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._cluster_id = cluster_id
        self.applied: dict[NodeId, MemberRecord] = {}
        self.pending: list[Addition] = []
        self._reported = reported
        self.known: dict[NodeId, MemberRecord] = {}  # the newer of `applied` and `_reported`, plus `pending`
        self.removed: set[NodeId] = set()
        self.lenders: set[NodeId] = set()

    def name_of(self, node_id: NodeId) -> str:
        member = self.known.get(node_id)
        if member is not None and member.name:
            return member.name
        return f"{node_id:x}"

    def rebuild(self) -> None:
        self._read_applied()
        self._combine_lists()

    def _read_applied(self) -> None:
        cluster = self._cluster
        configuration, _ = configuration_of(self._store)
        self.applied = {member.id: _with_raft_role(member, configuration) for member in cluster.members()}
        self.removed = set(cluster.removed())
        self.lenders = lenders_of(self._store)
        # An earlier release could promote a removed member, which put that member back into Raft's configuration.
        for node_id in sorted(self.removed.intersection(configuration.members())):
            log.warning("a removed member still counts for the quorum; remove it again", member=f"{node_id:x}")

    def _combine_lists(self) -> None:
        applied_index = self._store.applied_index
        if self._reported is not None and self._reported.index > applied_index:
            self.known = {member.id: member for member in self._reported.members}
            self.removed.update(self._reported.removed)
        else:
            self._reported = None
            self.known = dict(self.applied)

        self.pending = [addition for addition in self.pending if not addition.is_applied(applied_index)]
        for addition in self.pending:
            self.known.setdefault(addition.member.id, addition.member)

    def set_pending(self, configurations: list[tuple[Index, Configuration, bytes]]) -> None:
        """Find the pending members in the log's configurations, each of which has its index and its context."""
        self.pending = []
        for number, (index, configuration, context) in enumerate(configurations, start=1):
            # Raft changes voters in two steps: a joint configuration, and then the final one, which adds the member.
            is_joint = bool(configuration.voters_outgoing)
            awaits_final_step = is_joint and number == len(configurations)
            if not awaits_final_step and index <= self._store.applied_index:
                continue
            member = _member_added_by(context)
            if member is not None:
                self.pending.append(Addition(member, completed_at=None if awaits_final_step else index))

    def adopt_if_newer(self, view: MemberView) -> bool:
        """Adopt a peer's member list if it is newer than the applied and the reported one. Returns whether it was."""
        known_index = self._store.applied_index
        if self._reported is not None:
            known_index = max(known_index, self._reported.index)
        if view.cluster_id != self._cluster_id or view.index <= known_index:
            return False

        try:
            self._reported = ReportedMembers(view)
        except ValueError as error:
            log.warning("ignored an invalid member list from a peer", reason=str(error))
            return False
        return True


def _member_added_by(context: bytes) -> MemberRecord | None:
    """The context of a configuration is the encoded MemberChange that caused it, if any."""
    if not context:
        return None
    change = MemberChange.FromString(context)
    return MemberRecord.of(change.member) if change.op == MemberChange.ADD else None


def configuration_of(store: MvccStore) -> tuple[Configuration, bytes]:
    """The raft configuration at the applied index, and its context."""
    row = store.get(schema.META_CONFIGURATION)
    if row is not None:
        return decode_configuration(row)
    members = ClusterTable(store).members()  # no configuration row: the members have never changed
    voters = tuple(member.id for member in members if not member.is_learner)
    learners = tuple(member.id for member in members if member.is_learner)
    return Configuration(voters, learners), b""


def lenders_of(store: MvccStore) -> set[NodeId]:
    """The members that have lost their votes to clean stops, and have not got them back."""
    _, context = configuration_of(store)
    return set(MemberChange.FromString(context).lenders)


def _with_raft_role(member: MemberRecord, configuration: Configuration) -> MemberRecord:
    """Return the member, marked as a learner if Raft's configuration lists it as one.

    This corrects the member rows of older releases, which did not record demotions.
    """
    is_learner = member.id in configuration.learners and member.id not in configuration.voters_outgoing
    if is_learner and not member.is_learner:
        return replace(member, is_learner=True)
    return member

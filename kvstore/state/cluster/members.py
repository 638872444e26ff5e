"""The member table: who belongs to the cluster. All members create the same first rows, and the log changes them.

Ids are computed as in etcd (api/membership), so the same --initial-cluster gives the same ids in both. A member's id
comes from its peer URLs and the cluster's token, and the cluster's id from those of its members. The id of a member
that is added later comes from its URLs and the time, so that no id is used twice.

    configuration entry of raft   carries a MemberChange as its context: add, remove or promote. The table follows only
                                  the final configuration (C_new), not the joint one
    MemberUpdateRequest           changes the peer URLs: an ordinary request
    MemberPublish                 sets the name, client URLs and instance of a started member

A MemberPublish may also carry an invitation, which is the hash of a token with which one new member may join, the
target number of voters, or the name of the timeline under which the log is shipped (backup/complete/timeline.py).

A member's *instance* is a number that identifies its data directory. A member that restarts with an empty directory has
lost votes and entries that it acknowledged. It then has another instance, so its MemberPublish is refused. The ids of
removed members are kept for ever, and a member that presents such an id is refused.

A member that joins later must begin with the same rows as the others, or the same log would give it another state. So
the first change saves the rows as they were before it, and `first` returns them for new members.
"""

from dataclasses import dataclass, replace
from hashlib import sha1, sha256
from typing import Final

from kvstore import errors
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import HistoryState, Invitation, MemberChange, MemberPublish, TimelineChange
from kvstore.state.command import UnknownRequest
from kvstore.state.txn import AppliedResult

_ID_ROW: Final = schema.CLUSTER + b"id"
# The initial members, as a MemberListResponse. This row is written at the first membership change.
_FIRST_ROW: Final = schema.CLUSTER + b"first"
# A member's row has this prefix and the 8-byte id as its key. Its value is the 8-byte instance and an encoded Member.
_MEMBERS: Final = schema.CLUSTER + b"member/"
_MEMBERS_END: Final = schema.CLUSTER + b"member0"  # "0" is the byte after "/"
# A removed member's row has this prefix and the 8-byte id as its key. Its value is empty.
_REMOVED: Final = schema.CLUSTER + b"removed/"
_REMOVED_END: Final = schema.CLUSTER + b"removed0"
_VOTERS: Final = schema.CLUSTER + b"voters"  # the target number of voters, 8 bytes; missing if it was never set
# An invitation's row has this prefix and the SHA-256 of the token as its key. Its value is the 8-byte expiry time.
_INVITATIONS: Final = schema.CLUSTER + b"invited/"
_INVITATIONS_END: Final = schema.CLUSTER + b"invited0"
_TIMELINE: Final = schema.CLUSTER + b"timeline"  # the timeline's name; missing until a member ships the log
# The timelines that a restored or forced cluster descends from (backup/complete/lineage.py). Apply ignores this row.
_LINEAGE: Final = schema.CLUSTER + b"lineage"
_INSTANCE_BYTES: Final = 8

OTHER_INSTANCE: Final = KvError(
    Code.FAILED_PRECONDITION, "etcdserver: the member has started from another data directory before"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    id: int
    peer_urls: tuple[str, ...]
    name: str = ""  # empty until the member has started
    client_urls: tuple[str, ...] = ()
    instance: int = 0  # identifies the member's data directory; 0 until the member has started
    is_learner: bool = False

    def message(self) -> rpc_pb2.Member:
        """The member as MemberList returns it."""
        return rpc_pb2.Member(
            ID=self.id,
            name=self.name,
            peerURLs=self.peer_urls,
            clientURLs=self.client_urls,
            isLearner=self.is_learner,
        )

    @staticmethod
    def of(message: rpc_pb2.Member, instance: int = 0) -> "Member":
        return Member(
            id=message.ID,
            name=message.name,
            peer_urls=tuple(message.peerURLs),
            client_urls=tuple(message.clientURLs),
            instance=instance,
            is_learner=message.isLearner,
        )


def member_id(peer_urls: list[str], token: str) -> int:
    """Compute a member's id. `token` is the cluster token, or the current time for a member that is added later."""
    text = "".join(sorted(peer_urls)) + token
    digest = sha1(text.encode(), usedforsecurity=False).digest()
    return int.from_bytes(digest[:8], "big")


def token_hash(token: str) -> bytes:
    return sha256(token.encode()).digest()


def invited_id(token: str) -> int:
    """Return the id of the member that joins with this token. Ids are never reused, so a token works only once."""
    return schema.unpack_u64(token_hash(token)[:8])


def cluster_id(member_ids: list[int]) -> int:
    joined = b"".join(schema.pack_u64(id_) for id_ in sorted(member_ids))
    return int.from_bytes(sha1(joined, usedforsecurity=False).digest()[:8], "big")


def _row(id_: int) -> bytes:
    return _MEMBERS + schema.pack_u64(id_)


def _encode(member: Member) -> bytes:
    return schema.pack_u64(member.instance) + member.message().SerializeToString(deterministic=True)


def _decode(row: bytes) -> Member:
    message = rpc_pb2.Member.FromString(row[_INSTANCE_BYTES:])
    instance = schema.unpack_u64(row[:_INSTANCE_BYTES])
    return Member.of(message, instance)


def _as_bootstrapped(members: list[Member]) -> list[Member]:
    """Return the members as `bootstrap` wrote them, without the fields that log entries set later."""
    return [Member(id=member.id, name=member.name, peer_urls=member.peer_urls) for member in members]


class ClusterTable:
    """The members in a store, as of its applied index. Each call reads the rows, since there are few."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store

    @property
    def cluster_id(self) -> int:
        """The cluster's id, or 0 before `bootstrap`."""
        row = self._store.get(_ID_ROW)
        return 0 if row is None else schema.unpack_u64(row)

    def members(self) -> list[Member]:
        """All members, by id."""
        rows = self._store.scan(_MEMBERS, _MEMBERS_END).rest()
        try:
            return [_decode(row) for _, row in rows]
        except Exception as error:
            raise self._store.engine.unreadable(error) from error

    def removed(self) -> list[int]:
        """The ids of removed members, in ascending order. They are never used again."""
        rows = self._store.scan(_REMOVED, _REMOVED_END).rest()
        return [schema.unpack_u64(row[len(_REMOVED) :]) for row, _ in rows]

    def invitations(self) -> dict[bytes, int]:
        """Return the expiry time of each invitation, in seconds since 1970, by the hash of its token."""
        rows = self._store.scan(_INVITATIONS, _INVITATIONS_END).rest()
        return {row[len(_INVITATIONS) :]: schema.unpack_u64(until) for row, until in rows}

    def voters_wanted(self) -> int:
        """Return the number of voters that the autopilot maintains, or 0 if it was never set."""
        row = self._store.get(_VOTERS)
        return 0 if row is None else schema.unpack_u64(row)

    def timeline(self) -> str:
        """Return the name under which the log is shipped, or "" if there is none yet."""
        return (self._store.get(_TIMELINE) or b"").decode()

    def lineage(self) -> str:
        """Return the encoded lineage (ancestor timelines) after a restore or --force-new-cluster, or ""."""
        return (self._store.get(_LINEAGE) or b"").decode(errors="replace")

    def first(self) -> list[Member]:
        """The members that the cluster began with."""
        row = self._store.get(_FIRST_ROW)
        if row is None:
            return _as_bootstrapped(self.members())
        return [Member.of(message) for message in rpc_pb2.MemberListResponse.FromString(row).members]

    def member(self, id_: int) -> Member | None:
        row = self._store.get(_row(id_))
        return None if row is None else _decode(row)

    def bootstrap(self, members: list[Member], *, has_history: bool = True) -> None:
        """Write the first rows of a new cluster, the same on every member.

        has_history: write a HistoryState. Only clusters that an earlier version bootstrapped lack one.

        These rows cannot come through the log, because they say who takes part in it. They become durable with the next
        flush. After a crash before that, the store is empty and the member bootstraps again.
        """
        assert self._store.applied_index == 0, "only an empty store is bootstrapped"
        batch = self._store.engine.batch()
        batch.put(_ID_ROW, schema.pack_u64(cluster_id([member.id for member in members])))
        for member in members:
            batch.put(_row(member.id), _encode(member))
        if has_history:
            batch.put(schema.HISTORY, HistoryState().SerializeToString())
        self._store.write(batch)
        self._store.load_history()


def apply_publish(group: WriteGroup, publish: MemberPublish) -> AppliedResult | KvError:
    """Record that a member has started, and store the invitation, voter count or timeline that comes with it."""
    row = group.get_cluster_row(_row(publish.member))
    if row is None:
        return errors.MEMBER_NOT_FOUND
    stored = _decode(row)
    has_started_before = stored.instance != 0
    if has_started_before and stored.instance != publish.instance:
        return OTHER_INSTANCE

    changed = replace(stored, name=publish.name, client_urls=tuple(publish.client_urls), instance=publish.instance)
    group.put_cluster_row(_row(stored.id), _encode(changed))
    if publish.HasField("invitation"):
        _invite(group, publish.invitation)
    if publish.HasField("voters_wanted"):
        group.put_cluster_row(_VOTERS, schema.pack_u64(publish.voters_wanted))
    if publish.HasField("timeline") and group.feature_level >= schema.LEVEL_DELIVERY:
        _change_timeline(group, publish.timeline)
    return AppliedResult(group.current_revision, b"")


def _change_timeline(group: WriteGroup, change: TimelineChange) -> None:
    """Set the timeline's name, unless it has changed since the proposer read it."""
    current = group.get_cluster_row(_TIMELINE) or b""
    if current == change.replaces.encode():
        group.put_cluster_row(_TIMELINE, change.name.encode())


def _invite(group: WriteGroup, invitation: Invitation) -> None:
    """Store an invitation, and delete those that have expired."""
    for row, until in group.cluster_rows(_INVITATIONS, _INVITATIONS_END):
        if schema.unpack_u64(until) <= invitation.made:
            group.delete_cluster_row(row)
    group.put_cluster_row(_INVITATIONS + invitation.hash, schema.pack_u64(invitation.until))


def apply_update(group: WriteGroup, request: rpc_pb2.MemberUpdateRequest) -> AppliedResult | KvError:
    members = _members(group)
    stored = members.get(request.ID)
    if stored is None:
        return errors.MEMBER_NOT_FOUND
    for other in members.values():
        if other.id != stored.id and set(other.peer_urls) & set(request.peerURLs):
            return errors.PEER_URL_EXISTS

    _save_initial_members(group, members)
    group.put_cluster_row(_row(stored.id), _encode(replace(stored, peer_urls=tuple(request.peerURLs))))
    return AppliedResult(group.current_revision, b"")


def apply_configuration(group: WriteGroup, data: bytes, context: bytes, joint: bool) -> None:
    """Apply a membership change, which the leader has already validated. The entry's `data` is kept for snapshots."""
    group.put_cluster_row(schema.META_CONFIGURATION, data)
    if joint or not context:
        return

    change = MemberChange.FromString(context)
    members = _members(group)
    _save_initial_members(group, members)
    row = _row(change.member.ID)
    if change.op == MemberChange.ADD:
        group.put_cluster_row(row, _encode(Member.of(change.member)))
    elif change.op == MemberChange.PROMOTE:
        if change.member.ID in members:  # an earlier release could commit the promotion of a removed member
            group.put_cluster_row(row, _encode(replace(members[change.member.ID], is_learner=False)))
        # The promoted learner may take over the vote of an unreachable member, which becomes a learner.
        if change.replaces in members:
            unreachable = replace(members[change.replaces], is_learner=True)
            group.put_cluster_row(_row(unreachable.id), _encode(unreachable))
    elif change.op == MemberChange.REMOVE:
        group.delete_cluster_row(row)
        group.put_cluster_row(_REMOVED + schema.pack_u64(change.member.ID), b"")
    else:
        raise UnknownRequest(f"unknown membership change {change.op}: upgrade this member")


def replace_members(
    group: WriteGroup, cluster: int, members: list[Member], lineage: str, *, is_same_cluster: bool
) -> None:
    """Replace the member list without a log entry. Every member must then start from the resulting store.

    If `is_same_cluster` is set, the omitted members are recorded as removed. Otherwise, no record of them is kept.
    """
    old_members = _members(group)
    ranges_to_delete = [(_MEMBERS, _MEMBERS_END), (_INVITATIONS, _INVITATIONS_END)]
    rows_to_delete = [_VOTERS, _TIMELINE, schema.META_CONFIGURATION]
    if is_same_cluster:
        _save_initial_members(group, old_members)
        for id_ in old_members.keys() - {member.id for member in members}:
            group.put_cluster_row(_REMOVED + schema.pack_u64(id_), b"")
    else:
        ranges_to_delete += [(_REMOVED, _REMOVED_END), (schema.META_SEEN, schema.after(schema.META_SEEN))]
        rows_to_delete.append(_FIRST_ROW)

    for low, high in ranges_to_delete:
        rows_to_delete += [row for row, _ in group.cluster_rows(low, high)]
    for row in rows_to_delete:
        group.delete_cluster_row(row)

    group.put_cluster_row(_ID_ROW, schema.pack_u64(cluster))
    group.put_cluster_row(_LINEAGE, lineage.encode())
    for member in members:
        group.put_cluster_row(_row(member.id), _encode(member))


def _members(group: WriteGroup) -> dict[int, Member]:
    members = [_decode(row) for _, row in group.cluster_rows(_MEMBERS, _MEMBERS_END)]
    return {member.id: member for member in members}


def _save_initial_members(group: WriteGroup, members: dict[int, Member]) -> None:
    """Save the members that the cluster began with, if this is the first change."""
    if group.get_cluster_row(_FIRST_ROW) is None:
        messages = [member.message() for member in _as_bootstrapped(list(members.values()))]
        first = rpc_pb2.MemberListResponse(members=messages)
        group.put_cluster_row(_FIRST_ROW, first.SerializeToString(deterministic=True))

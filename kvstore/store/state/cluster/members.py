"""The member table: who belongs to the cluster. All members create the same first rows, and the log changes them.

Ids are computed as in etcd (api/membership), so the same --initial-cluster gives the same ids in both. A member's id
comes from its peer URLs and the cluster's token, and the cluster's id from those of its members. The id of a member
that is added later comes from its URLs and the time, so that no id is used twice.

The ids of removed members are kept for ever, and a member that presents such an id is refused.

A member that joins later must begin with the same rows as the others, or the same log would give it another state. So
the *first members*, with which the cluster began, are saved before they are changed (member_changes.py).
"""

from dataclasses import dataclass
from hashlib import sha1, sha256
from typing import Final

from kvstore.errors import Code, KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import HistoryState
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore

_CLUSTER_ID: Final = schema.CLUSTER + b"id"
# The first members, as a MemberListResponse. This row is written at the first membership change.
_FIRST_MEMBERS: Final = schema.CLUSTER + b"first"
# A member's row has this prefix and the 8-byte id as its key. Its value is the 8-byte instance and an encoded Member.
_MEMBERS: Final = schema.CLUSTER + b"member/"
_MEMBERS_END: Final = schema.CLUSTER + b"member0"  # "0" is the byte after "/"
# A removed member's row has this prefix and the 8-byte id as its key. Its value is empty.
REMOVED: Final = schema.CLUSTER + b"removed/"
REMOVED_END: Final = schema.CLUSTER + b"removed0"
VOTERS: Final = schema.CLUSTER + b"voters"  # the target number of voters, 8 bytes; missing if it was never set
# An invitation's row has this prefix and the SHA-256 of the token as its key. Its value is the 8-byte expiry time.
INVITATIONS: Final = schema.CLUSTER + b"invited/"
INVITATIONS_END: Final = schema.CLUSTER + b"invited0"
TIMELINE: Final = schema.CLUSTER + b"timeline"  # the timeline's name; missing until a member ships the log
# The timelines that a restored or forced cluster descends from (backup/complete/lineage.py). Apply ignores this row.
_LINEAGE: Final = schema.CLUSTER + b"lineage"
_INSTANCE_BYTES: Final = 8

OTHER_INSTANCE: Final = KvError(
    Code.FAILED_PRECONDITION, "etcdserver: the member has started from another data directory before"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRecord:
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
    def of(message: rpc_pb2.Member, instance: int = 0) -> MemberRecord:
        return MemberRecord(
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


def member_key(id_: int) -> bytes:
    return _MEMBERS + schema.pack_u64(id_)


def encode_member(member: MemberRecord) -> bytes:
    return schema.pack_u64(member.instance) + member.message().SerializeToString(deterministic=True)


def decode_member(value: bytes) -> MemberRecord:
    message = rpc_pb2.Member.FromString(value[_INSTANCE_BYTES:])
    instance = schema.unpack_u64(value[:_INSTANCE_BYTES])
    return MemberRecord.of(message, instance)


def _without_later_fields(members: list[MemberRecord]) -> list[MemberRecord]:
    """Return the members as `bootstrap` wrote them, without the fields that log entries set later."""
    return [MemberRecord(id=member.id, name=member.name, peer_urls=member.peer_urls) for member in members]


class ClusterTable:
    """The members in a store, as of its applied index. Each call reads the rows, since there are few."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store

    @property
    def cluster_id(self) -> int:
        """The cluster's id, or 0 before `bootstrap`."""
        value = self._store.get(_CLUSTER_ID)
        return 0 if value is None else schema.unpack_u64(value)

    @property
    def origin(self) -> int:
        """The number that this cluster shares with all its ancestors, and with all that are restored from them.

        A cluster that began below levels.EPOCHS uses its id, since that is what its older backups have.
        """
        return self._store.epoch.origin or self.cluster_id

    def members(self) -> list[MemberRecord]:
        """All members, by id."""
        rows = self._store.scan(_MEMBERS, _MEMBERS_END).rest()
        try:
            return [decode_member(value) for _, value in rows]
        except Exception as error:
            raise self._store.engine.unreadable(error) from error

    def removed(self) -> list[int]:
        """The ids of removed members, in ascending order. They are never used again."""
        rows = self._store.scan(REMOVED, REMOVED_END).rest()
        return [schema.unpack_u64(key[len(REMOVED) :]) for key, _ in rows]

    def invitations(self) -> dict[bytes, int]:
        """Return the expiry time of each invitation, in seconds since 1970, by the hash of its token."""
        rows = self._store.scan(INVITATIONS, INVITATIONS_END).rest()
        return {key[len(INVITATIONS) :]: schema.unpack_u64(until) for key, until in rows}

    def voters_wanted(self) -> int:
        """Return the number of voters that the autopilot maintains, or 0 if it was never set."""
        value = self._store.get(VOTERS)
        return 0 if value is None else schema.unpack_u64(value)

    def timeline(self) -> str:
        """Return the name under which the log is shipped, or "" if there is none yet."""
        return (self._store.get(TIMELINE) or b"").decode()

    def lineage(self) -> str:
        """Return the encoded lineage (ancestor timelines) after a restore or --force-new-cluster, or ""."""
        return (self._store.get(_LINEAGE) or b"").decode(errors="replace")

    def first(self) -> list[MemberRecord]:
        """The members that the cluster began with."""
        value = self._store.get(_FIRST_MEMBERS)
        if value is None:
            return _without_later_fields(self.members())
        return [MemberRecord.of(message) for message in rpc_pb2.MemberListResponse.FromString(value).members]

    def member(self, id_: int) -> MemberRecord | None:
        value = self._store.get(member_key(id_))
        return None if value is None else decode_member(value)

    def bootstrap(self, members: list[MemberRecord], *, has_history: bool = True) -> None:
        """Write the first rows of a new cluster, the same on every member.

        has_history: write a HistoryState. Only clusters that an earlier version bootstrapped lack one.

        These rows cannot come through the log, because they say who takes part in it. They become durable with the next
        flush. After a crash before that, the store is empty and the member bootstraps again.
        """
        assert self._store.applied_index == 0, "only an empty store is bootstrapped"
        batch = self._store.engine.batch()
        # An interrupted first start with other settings may have left its rows.
        for member in self.members():
            batch.delete(member_key(member.id))
        batch.delete(schema.HISTORY)
        batch.put(_CLUSTER_ID, schema.pack_u64(cluster_id([member.id for member in members])))
        for member in members:
            batch.put(member_key(member.id), encode_member(member))
        if has_history:
            batch.put(schema.HISTORY, HistoryState().SerializeToString())
        self._store.write(batch)
        self._store.load_history()


def replace_members(
    group: WriteGroup, cluster: int, members: list[MemberRecord], lineage: str, *, is_same_cluster: bool
) -> None:
    """Replace the member list without a log entry. Every member must then start from the resulting store.

    If `is_same_cluster` is set, the omitted members are recorded as removed. Otherwise, no record of them is kept.
    """
    old_members = members_by_id(group)
    ranges_to_delete = [(_MEMBERS, _MEMBERS_END), (INVITATIONS, INVITATIONS_END)]
    # META_CONFIGURATION is Raft's last applied configuration, which names the old members.
    keys_to_delete = [VOTERS, TIMELINE, schema.META_CONFIGURATION]
    if is_same_cluster:
        save_first_members(group, old_members)
        for id_ in old_members.keys() - {member.id for member in members}:
            group.put_cluster_row(REMOVED + schema.pack_u64(id_), b"")
    else:
        # META_SEEN has each member's last applied request. A new member's requests must not pass for duplicates.
        ranges_to_delete += [(REMOVED, REMOVED_END), (schema.META_SEEN, schema.after(schema.META_SEEN))]
        keys_to_delete.append(_FIRST_MEMBERS)

    for low, high in ranges_to_delete:
        keys_to_delete += [key for key, _ in group.cluster_rows(low, high)]
    for key in keys_to_delete:
        group.delete_cluster_row(key)

    group.put_cluster_row(_CLUSTER_ID, schema.pack_u64(cluster))
    group.put_cluster_row(_LINEAGE, lineage.encode())
    for member in members:
        group.put_cluster_row(member_key(member.id), encode_member(member))


def members_by_id(group: WriteGroup) -> dict[int, MemberRecord]:
    members = [decode_member(value) for _, value in group.cluster_rows(_MEMBERS, _MEMBERS_END)]
    return {member.id: member for member in members}


def save_first_members(group: WriteGroup, members: dict[int, MemberRecord]) -> None:
    """Save the members that the cluster began with, if this is the first change."""
    if group.get_cluster_row(_FIRST_MEMBERS) is None:
        messages = [member.message() for member in _without_later_fields(list(members.values()))]
        first = rpc_pb2.MemberListResponse(members=messages)
        group.put_cluster_row(_FIRST_MEMBERS, first.SerializeToString(deterministic=True))

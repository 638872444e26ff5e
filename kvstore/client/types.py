"""The results of calls: frozen dataclasses that `of` builds from protobuf messages. Keys and values are bytes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, cast

from kvstore.client.logs import warn
from kvstore.common import topics

if TYPE_CHECKING:
    # Only for annotations: kvctl uses this module and must start fast, without protobuf.
    from kvstore.pb import history_pb2, keys_pb2, kv_pb2, peer_pb2, rpc_pb2, tasks_pb2

Bytes: TypeAlias = str | bytes  # str is encoded as UTF-8


def to_bytes(data: Bytes) -> bytes:
    if isinstance(data, str):
        return data.encode()
    return data if isinstance(data, bytes) else _buffer_to_bytes(data)


def _buffer_to_bytes(data: object) -> bytes:
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    if data is None:  # protobuf treats None as an empty field, and programs rely on that
        return cast(bytes, None)
    hint = "; pass a number as text, such as str(5)" if isinstance(data, int | float) else ""
    raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}{hint}")


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix, or a NUL byte (no upper bound) if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b"\0"


def key_range(key: Bytes, range_end: Bytes | None, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return (key, range_end) for a request. Give at most one of range_end, prefix and from_key."""
    if prefix + from_key + (range_end is not None) > 1:
        raise ValueError("give at most one of range_end, prefix and from_key")
    first = to_bytes(key)
    if prefix:
        # The empty prefix matches all keys. "\0" is the first key, since a key cannot be empty.
        return (first, prefix_end(first)) if first else (b"\0", b"\0")
    if from_key:
        return first or b"\0", b"\0"
    return first, to_bytes(range_end) if range_end is not None else b""


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a response."""

    cluster_id: int
    member_id: int  # the member that served the request
    revision: int  # that member's revision at the time
    raft_term: int

    @classmethod
    def of(cls, message: rpc_pb2.ResponseHeader) -> Header:
        return cls(message.cluster_id, message.member_id, message.revision, message.raft_term)


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key with its value and metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    erased: bool = field(default=False, repr=False)  # True if this past value was erased; `value` is then empty

    @classmethod
    def of(cls, message: kv_pb2.KeyValue) -> KeyValue:
        return cls(
            message.key,
            message.value,
            message.create_revision,
            message.mod_revision,
            message.version,
            message.lease,
            message.erased,
        )


@dataclass(frozen=True, slots=True)
class GetResult:
    """The result of `Client.get`."""

    header: Header
    kvs: tuple[KeyValue, ...]
    more: bool  # the limit truncated the result
    count: int  # the number of keys in the range, regardless of the limit

    @property
    def value(self) -> bytes | None:
        """The value of the first key, or None if no key matched."""
        return self.kvs[0].value if self.kvs else None

    @classmethod
    def of(cls, message: rpc_pb2.RangeResponse) -> GetResult:
        return cls(Header.of(message.header), tuple(map(KeyValue.of, message.kvs[:])), message.more, message.count)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of `Client.put`."""

    header: Header
    prev_kv: KeyValue | None

    @classmethod
    def of(cls, message: rpc_pb2.PutResponse) -> PutResult:
        return cls(Header.of(message.header), KeyValue.of(message.prev_kv) if message.HasField("prev_kv") else None)


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `Client.delete`."""

    header: Header
    deleted: int
    prev_kvs: tuple[KeyValue, ...]

    @classmethod
    def of(cls, message: rpc_pb2.DeleteRangeResponse) -> DeleteResult:
        return cls(Header.of(message.header), message.deleted, tuple(KeyValue.of(kv) for kv in message.prev_kvs))


@dataclass(frozen=True, slots=True)
class IncrementResult:
    """The result of `txn.increment`."""

    header: Header
    value: int  # the new number

    @classmethod
    def of(cls, message: keys_pb2.IncrementResponse) -> IncrementResult:
        return cls(Header.of(message.header), message.value)


@dataclass(frozen=True, slots=True)
class ExpireResult:
    """The result of `txn.expire`."""

    header: Header
    exists: bool

    @classmethod
    def of(cls, message: keys_pb2.ExpireResponse) -> ExpireResult:
        return cls(Header.of(message.header), message.exists)


@dataclass(frozen=True, slots=True)
class TtlResult:
    """The result of `txn.ttl`."""

    header: Header
    exists: bool
    ttl: float | None  # the seconds left, or None if the key has no TTL or does not exist

    @classmethod
    def of(cls, message: keys_pb2.TimeToLiveResponse) -> TtlResult:
        return cls(Header.of(message.header), message.exists, message.ttl_ms / 1000 or None)


@dataclass(frozen=True, slots=True)
class SubmitResult:
    """The result of `txn.submit`."""

    header: Header
    id: str  # the id of the new task, or of the existing task that it duplicates
    duplicate: bool  # no task was created, because its id or unique key was taken


@dataclass(frozen=True, slots=True)
class SignalResult:
    """The result of `txn.signal`."""

    header: Header


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of `Client.txn`."""

    header: Header
    succeeded: bool
    responses: tuple[OpResult, ...]  # the results of the executed operations, in order

    @classmethod
    def of(cls, message: rpc_pb2.TxnResponse | keys_pb2.KeysTxnResponse) -> TxnResult:
        return cls(Header.of(message.header), message.succeeded, tuple(_op_result(op) for op in message.responses))


OpResult: TypeAlias = (
    GetResult
    | PutResult
    | DeleteResult
    | TxnResult
    | IncrementResult
    | ExpireResult
    | TtlResult
    | SubmitResult
    | SignalResult
)

_OP_RESULTS: Final[dict[str, Callable[[Any], OpResult]]] = {
    "response_range": GetResult.of,
    "response_put": PutResult.of,
    "response_delete_range": DeleteResult.of,
    "response_txn": TxnResult.of,
    "response_increment": IncrementResult.of,
    "response_expire": ExpireResult.of,
    "response_time_to_live": TtlResult.of,
    "response_signal": lambda message: SignalResult(Header.of(message.header)),
}


def _op_result(message: rpc_pb2.ResponseOp | keys_pb2.KeysResponseOp) -> OpResult:
    kind = message.WhichOneof("response") or "response_txn"
    return _OP_RESULTS[kind](getattr(message, kind))


@dataclass(frozen=True, slots=True)
class CompactResult:
    """The result of `Client.compact`."""

    header: Header


@dataclass(frozen=True, slots=True)
class Event:
    """A put or delete of one key."""

    type: Literal["PUT", "DELETE"]
    kv: KeyValue  # for a DELETE, only `key` and `mod_revision` are set
    prev_kv: KeyValue | None
    expired: bool = field(default=False, repr=False)  # a DELETE because the key's TTL ran out
    ttl: float | None = field(default=None, repr=False)  # seconds; a PUT's new TTL, or the TTL that expired
    ttl_user: str = field(default="", repr=False)  # the user who set that TTL

    @classmethod
    def of(cls, message: kv_pb2.Event) -> Event:
        return cls(
            "DELETE" if message.type else "PUT",
            KeyValue.of(message.kv),
            KeyValue.of(message.prev_kv) if message.HasField("prev_kv") else None,
            message.expired,
            message.ttl_ms / 1000 or None,
            message.ttl_user,
        )


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """A batch of events in revision order. The events of one revision are never split across responses."""

    header: Header
    events: tuple[Event, ...] = ()

    @property
    def is_progress(self) -> bool:
        """Whether this is a progress notification, which has no events."""
        return not self.events


@dataclass(frozen=True, slots=True)
class TtlChange:
    """A change of a key's TTL by `Client.expire`. Such a change creates no revision."""

    ttl: float | None  # in seconds, or None if the TTL was removed
    user: str
    time_ns: int  # Unix time of the log entry
    follows_gap: bool = False  # changes just before this one were not kept

    @classmethod
    def of(cls, message: history_pb2.TtlChange) -> TtlChange:
        return cls(message.ttl_ms / 1000 or None, message.user, message.time, message.follows_gap)


@dataclass(frozen=True, slots=True)
class Change:
    """An event from the history, with its time and author."""

    event: Event
    time_ns: int  # Unix time of the log entry
    index: int  # the Raft index of the log entry
    term: int
    member_id: int  # the member that received the request
    user: str
    request_id: str
    sub: int = 0  # the position among the changes of the same revision
    ttl_changes: tuple[TtlChange, ...] = field(default=(), repr=False, compare=False)  # for a PUT, later TTL changes

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.event.kv.mod_revision

    @classmethod
    def of(cls, message: history_pb2.Change) -> Change:
        return cls(
            Event.of(message.event),
            message.time,
            message.index,
            message.term,
            message.member,
            message.user,
            message.request_id,
            message.sub,
            tuple(map(TtlChange.of, message.ttl_changes[:])),
        )


class _LazyChange:
    """Builds a message's `change` lazily. It accounts for most of a message's cost, and few consumers need it."""

    __slots__ = ("_encoded_change",)

    if not TYPE_CHECKING:  # hidden from type checkers, which would otherwise accept any attribute

        def __getattr__(self, name: str) -> Change:
            if name != "change":
                return object.__getattribute__(self, name)
            from kvstore.pb import history_pb2

            change = Change.of(history_pb2.Change.FromString(self._encoded_change))
            object.__setattr__(self, "change", change)
            return change


@dataclass(frozen=True, slots=True)
class Message(_LazyChange):
    """A message of a topic. `Message.of` converts a `Change`; for an ordinary key, topic and headers are empty."""

    change: Change
    topic: str
    key: bytes
    value: bytes
    headers: dict[str, str]
    attempt: int = 1  # the number of the delivery attempt
    task: str = ""  # the message's task id in the consumer group's queue
    token: int = 0  # the fencing token of this attempt

    @classmethod
    def of(cls, change: Change, attempt: int = 1, task: str = "", token: int = 0) -> Message:
        kv = change.event.kv
        if change.event.type == "DELETE" and topics.split_key(kv.key):
            warn("this change is the deletion of a topic's key, and not a message; check `change.event.type`")
        return cls._of_key(change, kv.key, kv.value, attempt, task, token)

    @classmethod
    def _of_attempt(cls, attempt: tasks_pb2.TaskAttempt) -> Message:
        change = attempt.change
        kv = change.event.kv
        message = cls._of_key(None, kv.key, kv.value, attempt.number, attempt.task.id, attempt.token)
        object.__delattr__(message, "change")
        # Keep the change as bytes, because the protobuf object would keep the whole response in memory.
        object.__setattr__(message, "_encoded_change", change.SerializeToString())
        return message

    @classmethod
    def _of_key(cls, change: Any, key: bytes, value: bytes, attempt: int, task: str, token: int) -> Message:
        found = topics.split_key(key)
        if found is None:
            return cls(change, "", key, value, {}, attempt, task, token)
        value, headers = topics.decode(value)
        return cls(change, *found, value, headers, attempt, task, token)


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The result of `Client.lease_grant`."""

    header: Header
    id: int
    ttl: int  # seconds; the server may have raised it to its minimum

    @classmethod
    def of(cls, message: rpc_pb2.LeaseGrantResponse) -> LeaseGrant:
        return cls(Header.of(message.header), message.ID, message.TTL)


@dataclass(frozen=True, slots=True)
class LeaseTtl:
    """The result of `Client.lease_time_to_live`."""

    header: Header
    id: int
    ttl: int  # the remaining seconds, or -1 if there is no such lease
    granted_ttl: int
    keys: tuple[bytes, ...]  # the attached keys, if they were requested

    @classmethod
    def of(cls, message: rpc_pb2.LeaseTimeToLiveResponse) -> LeaseTtl:
        return cls(Header.of(message.header), message.ID, message.TTL, message.grantedTTL, tuple(message.keys))


@dataclass(frozen=True, slots=True)
class LeaseKept:
    """The result of a lease renewal."""

    header: Header
    id: int
    ttl: int  # the seconds until the lease expires

    @classmethod
    def of(cls, message: rpc_pb2.LeaseKeepAliveResponse) -> LeaseKept:
        return cls(Header.of(message.header), message.ID, message.TTL)


@dataclass(frozen=True, slots=True)
class LeaseRevoked:
    """The result of `Client.lease_revoke`."""

    header: Header


@dataclass(frozen=True, slots=True)
class LeaseList:
    """The result of `Client.leases`."""

    header: Header
    ids: tuple[int, ...]  # the leases known to the serving member

    @classmethod
    def of(cls, message: rpc_pb2.LeaseLeasesResponse) -> LeaseList:
        return cls(Header.of(message.header), tuple(lease.ID for lease in message.leases))


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster."""

    id: int
    name: str  # empty until the member has started once
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool

    @classmethod
    def of(cls, message: rpc_pb2.Member) -> Member:
        return cls(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner)


@dataclass(frozen=True, slots=True)
class MemberList:
    """The members of the cluster."""

    header: Header
    members: tuple[Member, ...]

    @classmethod
    def of(
        cls,
        message: rpc_pb2.MemberListResponse
        | rpc_pb2.MemberRemoveResponse
        | rpc_pb2.MemberUpdateResponse
        | rpc_pb2.MemberPromoteResponse,
    ) -> MemberList:
        return cls(Header.of(message.header), tuple(Member.of(member) for member in message.members))


@dataclass(frozen=True, slots=True)
class PeerLink:
    """The state of the connection from one member to another."""

    member_id: int  # the member at the other end
    answers: bool  # the former name of `is_reachable`
    seconds: float  # how long the link has been in this state

    @property
    def is_reachable(self) -> bool:
        """Whether the other member responds over this link."""
        return self.answers


@dataclass(frozen=True, slots=True)
class Shipping:
    """The status of log shipping, which a member determines by listing the shipped files."""

    is_standby: bool  # another member ships to the same URL
    restorable_time_ns: int  # Unix time of the newest state that can be restored, or 0 if there is none
    lag: float  # seconds since the oldest write that is not yet restorable, or 0 if there is none
    is_stale: bool  # the lag is above a minute
    problem: str = ""  # what an operator must repair, and how: a vanished folder, or corrupt files

    @classmethod
    def of(cls, message: peer_pb2.ShippingStatus) -> Shipping:
        lag = message.lag_ms / 1000
        return cls(message.is_standby, message.restorable_time, lag, message.is_stale, message.problem)


@dataclass(frozen=True, slots=True)
class Peer:
    """A member's health, as reported by `Client.peers`."""

    member: Member
    is_leader: bool
    answers: bool  # the former name of `is_reachable`
    version: str  # `version`, `zone`, `lag` and `links` are empty if the member is unreachable or too old
    zone: str
    lag: int  # the number of log entries by which it trails the most advanced member
    links: tuple[PeerLink, ...]  # its links to all other members
    next: str  # the autopilot's next action for this member, with the reason
    shipping: Shipping | None = None  # None if the member does not ship the log, or does not report it
    unfit: str = ""  # why the member is not fit, such as "slow: fsync takes 620 ms"; empty if it is

    @property
    def is_reachable(self) -> bool:
        """Whether the serving member, or any other member that it queried, can reach this member."""
        return self.answers


@dataclass(frozen=True, slots=True)
class MemberClock:
    """A member's clock skew."""

    member: Member
    skew: float | None  # seconds ahead of the majority's time, or None if the member did not respond


@dataclass(frozen=True, slots=True)
class ClusterTime:
    """The result of `Client.cluster_time`."""

    header: Header
    time_ns: int  # Unix time
    ahead: float  # seconds ahead of the time that a majority of the voters' clocks agree on
    is_agreed: bool  # the clocks of a majority of the voters agree
    clocks: tuple[MemberClock, ...]

    @classmethod
    def of(cls, message: peer_pb2.TimeResponse) -> ClusterTime:
        clocks = [
            MemberClock(Member.of(one.member), one.skew / 1e9 if one.HasField("skew") else None)
            for one in message.clocks
        ]
        return cls(Header.of(message.header), message.time, message.ahead / 1e9, message.is_agreed, tuple(clocks))


@dataclass(frozen=True, slots=True)
class PeerList:
    """The result of `Client.peers`."""

    header: Header
    peers: tuple[Peer, ...]
    voters_wanted: int | None = None  # the target number of voters, or None if none was set

    @classmethod
    def of(cls, message: peer_pb2.ListPeersResponse) -> PeerList:
        # Take the leader's id from the member that reports the highest term. The leader itself may run a release that
        # is too old to send a report.
        newest = max([(peer.standing.term, peer.standing.leader) for peer in message.peers], default=(0, 0))
        return cls(
            Header.of(message.header),
            tuple(
                Peer(
                    Member.of(one.member),
                    newest[1] == one.member.ID,
                    one.answers,
                    one.standing.version,
                    one.standing.zone,
                    one.lag,
                    tuple(PeerLink(link.member, link.answers, link.since_ms / 1000) for link in one.standing.links),
                    one.next,
                    Shipping.of(one.standing.shipping) if one.standing.HasField("shipping") else None,
                    one.standing.unfit,
                )
                for one in message.peers
            ),
            message.voters_wanted or None,
        )


@dataclass(frozen=True, slots=True)
class MemberAdded:
    """The result of `Client.member_add`."""

    header: Header
    member: Member
    members: tuple[Member, ...]

    @classmethod
    def of(cls, message: rpc_pb2.MemberAddResponse) -> MemberAdded:
        return cls(
            Header.of(message.header),
            Member.of(message.member),
            tuple(Member.of(member) for member in message.members),
        )


@dataclass(frozen=True, slots=True)
class Status:
    """The result of `Client.status`."""

    header: Header
    version: str
    db_size: int  # bytes
    db_size_in_use: int
    leader: int  # the leader's member id, or 0 if there is no leader
    raft_index: int
    raft_term: int
    raft_applied_index: int
    is_learner: bool
    errors: tuple[str, ...] = field(default=())
    db_size_quota: int = 0  # bytes; negative for no limit, 0 if the server does not report it
    storage_version: str = ""
    downgrade: str = ""  # the target version, while a downgrade is under way

    @property
    def is_leader(self) -> bool:
        """Whether the member that responded is the leader."""
        return self.leader == self.header.member_id

    @classmethod
    def of(cls, message: rpc_pb2.StatusResponse) -> Status:
        return cls(
            Header.of(message.header),
            message.version,
            message.dbSize,
            message.dbSizeInUse,
            message.leader,
            message.raftIndex,
            message.raftTerm,
            message.raftAppliedIndex,
            message.isLearner,
            tuple(message.errors),
            message.dbSizeQuota,
            message.storageVersion,
            message.downgradeInfo.targetVersion if message.downgradeInfo.enabled else "",
        )


@dataclass(frozen=True, slots=True)
class HashKv:
    """The result of `Client.hash_kv`."""

    header: Header
    hash: int
    compact_revision: int

    @classmethod
    def of(cls, message: rpc_pb2.HashKVResponse) -> HashKv:
        return cls(Header.of(message.header), message.hash, message.compact_revision)


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """One chunk of a snapshot file."""

    blob: bytes
    remaining: int  # the remaining bytes, excluding the SHA-256 checksum
    version: str  # the server's storage version; empty before etcd 3.6

    @classmethod
    def of(cls, message: rpc_pb2.SnapshotResponse) -> SnapshotPart:
        return cls(message.blob, message.remaining_bytes, message.version)


@dataclass(frozen=True, slots=True)
class Alarm:
    """An alarm raised by a member."""

    member_id: int
    type: str  # "NOSPACE" or "CORRUPT"

    @classmethod
    def of(cls, message: rpc_pb2.AlarmMember) -> Alarm:
        return cls(message.memberID, {1: "NOSPACE", 2: "CORRUPT"}.get(message.alarm, "NONE"))


@dataclass(frozen=True, slots=True)
class AlarmList:
    """A list of alarms."""

    header: Header
    alarms: tuple[Alarm, ...]

    @classmethod
    def of(cls, message: rpc_pb2.AlarmResponse) -> AlarmList:
        return cls(Header.of(message.header), tuple(map(Alarm.of, message.alarms)))


@dataclass(frozen=True, slots=True)
class Downgrade:
    """The result of `Client.downgrade`."""

    header: Header
    version: str  # the cluster version before the downgrade, such as "3.6"

    @classmethod
    def of(cls, message: rpc_pb2.DowngradeResponse) -> Downgrade:
        return cls(Header.of(message.header), message.version)

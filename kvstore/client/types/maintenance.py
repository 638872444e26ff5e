"""The results of the calls that inspect and maintain a member."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvstore.client.types.keys import Header

if TYPE_CHECKING:
    from kvstore.pb import rpc_pb2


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
    """A list of alarms. It is true if there is one."""

    header: Header
    alarms: tuple[Alarm, ...]

    def __bool__(self) -> bool:
        return bool(self.alarms)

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

"""The buckets and rows of etcd 3.5's database: encoding and decoding.

    key              REVISION "_" SUB ["t"]        -> KeyValue; for a deletion ("t"), it has only the key
    lease            ID                            -> leasepb.Lease
    meta             consistent_index, term        -> u64
                     scheduledCompactRev, finishedCompactRev    -> REVISION "_" SUB
                     confState                     -> JSON
                     storageVersion                -> "3.6.0"; an older database has none
                     kvstoreFeatureLevel           -> u64; present only if other rows depend on the feature level
                     kvstoreHistory                -> HistoryState: the retention policy, and what it has pruned
                     kvstoreLimits                 -> ClusterLimits
                     kvstoreMessagesCompactRev     -> u64; the compact revision for which kvstoreMessages was written
    members          id in hexadecimal             -> JSON       members_removed    id in hexadecimal -> "removed"
    alarm            AlarmMember                   -> ""
    kvstoreTasks     our own rows of tasks, as they are in the store
    kvstoreMessages  as in `key`: compacted events that are messages
    kvstoreTtls      the TTLs of keys (ttls.py)
    kvstoreDeleted   the name of a deleted user    -> UserDelete
    auth             authEnabled, authRevision     authUsers, authRoles    NAME -> authpb.User, authpb.Role

The bucket `cluster` would have clusterVersion. It is left empty, so that every etcd from 3.4 on can start with such a
file and decide the version by itself.
"""

import json
from struct import Struct
from typing import Final

from kvstore.operations.backup.etcd.bbolt.reader import BboltError

# The names of buckets.
ALARM: Final = b"alarm"
AUTH: Final = b"auth"
AUTH_ROLES: Final = b"authRoles"
AUTH_USERS: Final = b"authUsers"
CLUSTER: Final = b"cluster"
KEY: Final = b"key"
LEASE: Final = b"lease"
MEMBERS: Final = b"members"
MEMBERS_REMOVED: Final = b"members_removed"
META: Final = b"meta"
TASKS: Final = b"kvstoreTasks"  # present only if tasks have been used; etcd and its tools ignore it
MESSAGES: Final = b"kvstoreMessages"  # present only if there are compacted messages
TTLS: Final = b"kvstoreTtls"  # present only if keys have TTLs
DELETED_USERS: Final = b"kvstoreDeleted"  # present only if users of a cluster key have been deleted

# The rows of the bucket `meta`.
CONSISTENT_INDEX: Final = b"consistent_index"
TERM: Final = b"term"
CONF_STATE: Final = b"confState"
STORAGE_VERSION: Final = b"storageVersion"
FEATURE_LEVEL: Final = b"kvstoreFeatureLevel"
ORIGIN: Final = b"kvstoreOrigin"
HISTORY: Final = b"kvstoreHistory"
WORKERS_NEED_WRITE: Final = b"kvstoreWorkersNeedWrite"
LIMITS: Final = b"kvstoreLimits"
QUOTAS: Final = b"kvstoreQuotas"
MESSAGES_COMPACTION: Final = b"kvstoreMessagesCompactRev"
SCHEDULED_COMPACTION: Final = b"scheduledCompactRev"
FINISHED_COMPACTION: Final = b"finishedCompactRev"
FIRST_WITH_VERSION: Final = (3, 6)  # the first release of etcd that writes STORAGE_VERSION

# The rows of the bucket `auth`.
AUTH_ENABLED: Final = b"authEnabled"
AUTH_REVISION: Final = b"authRevision"

REMOVED: Final = b"removed"  # the value of every row of MEMBERS_REMOVED

_REVISION: Final = Struct(">Q1sQ")
_U64: Final = Struct(">Q")
_ID: Final = Struct(">q")
_TOMBSTONE: Final = b"t"
NUMBER_MAX: Final = 2**63 - 1

pack_u64 = _U64.pack


def revision_row(revision: int, sub: int) -> bytes:
    return _REVISION.pack(revision, b"_", sub)


def tombstone_row(revision: int, sub: int) -> bytes:
    return _REVISION.pack(revision, b"_", sub) + _TOMBSTONE


def split_revision(row: bytes) -> tuple[int, int, bool]:
    """Return the revision, the sub-revision, and whether the row is a deletion. Raises BboltError."""
    suffix = row[_REVISION.size :]
    if len(row) >= _REVISION.size and suffix in (b"", _TOMBSTONE):
        revision, separator, sub = _REVISION.unpack_from(row)
        is_in_range = 0 < revision <= NUMBER_MAX and sub < 2**32
        if separator == b"_" and is_in_range:
            return revision, sub, suffix == _TOMBSTONE
    raise BboltError(f"{row[:64]!r} is not a revision")


def split_u64(name: bytes, row: bytes) -> int:
    """Decode a 64-bit number. Raises BboltError, whose message calls the number `name`."""
    if len(row) != _U64.size:
        raise BboltError(f"{name.decode()} is {row[:64]!r}")
    value: int = _U64.unpack(row)[0]
    return value


def lease_row(lease: int) -> bytes:
    return _ID.pack(lease)


def conf_state(voters: list[int], learners: list[int]) -> bytes:
    state: dict[str, object] = {"voters": voters}
    if learners:
        state["learners"] = learners
    return _json({**state, "auto_leave": False})


def member_row(id_: int) -> bytes:
    return f"{id_:x}".encode()


def member(id_: int, name: str, peer_urls: tuple[str, ...], client_urls: tuple[str, ...], is_learner: bool) -> bytes:
    """Encode a member as etcd's JSON, which omits empty fields."""
    fields = {"id": id_, "peerURLs": peer_urls, "isLearner": is_learner, "name": name, "clientURLs": client_urls}
    return _json({field: value for field, value in fields.items() if value})


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()

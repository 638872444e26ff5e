"""The layout of row keys. The first byte identifies the kind of row; DESIGN.md lists all kinds.

Three kinds of rows hold the keys. A change is identified by its revision and its `sub`, which is its position within
that revision. ~ stands for an inverted number, which sorts in descending order.

    latest     l KEY                               -> the current KeyValue
    versions   v ESCAPED-KEY 00 01 ~REVISION ~SUB  -> PUT or TOMBSTONE
    events     e REVISION SUB                      -> the Event

A function `*_row` returns one row key, `*_rows` the two bounds of a scan, and `*_from` the start of a scan.
In a range of keys [low, high), a `high` of None means that there is no upper bound.
"""

from struct import Struct
from typing import Final

from kvstore.common import levels

# Store formats. Each one adds to the one before it. A store stays at the lowest format that can represent its contents,
# so that older versions can still open it. The numbers are on disk and never change.
FORMAT_INITIAL: Final = 1  # every row of `latest` holds its KeyValue
FORMAT_LARGE_VALUES: Final = 2  # the `latest` row of a large value points to the event that holds the value
FORMAT_TASKS: Final = 3  # rows of task queues
FORMAT_RETENTION: Final = 4  # a history retention policy, so pruned events may be missing
FORMAT_SUBSCRIPTIONS: Final = 5  # rows of subscriptions
FORMAT_PREFIX_RETENTION: Final = 6  # retention by prefix, so the history of some keys begins later than that of others
FORMAT_FEATURE_LEVEL: Final = 7  # a replicated feature level

# The format that each feature level needs, indexed by level. From level 1 on, each level takes the next format.
LEVEL_FORMATS: Final = (FORMAT_INITIAL, *range(FORMAT_FEATURE_LEVEL, FORMAT_FEATURE_LEVEL + levels.NEWEST))
FORMATS: Final = tuple(range(FORMAT_INITIAL, LEVEL_FORMATS[-1] + 1))  # the formats that this version can open

REVISION_MAX: Final = 2**63 - 1
RESTORED_REVISION_MAX: Final = REVISION_MAX - 2**50  # leaves room for 35 years of a million writes a second
SUB_MAX: Final = 2**32 - 1
SUB_BYTES: Final = 4
POSITION_BYTES: Final = 12  # the revision and sub-revision with which a row of `versions` or `events` ends
LARGE_BYTES: Final = 4 << 10  # a KeyValue of at least this size is stored only in its event

# The prefixes of row keys. In the comments, "+ x: y" means that x follows the prefix, and that the row holds y.
AUTH: Final = b"a"  # + a row of kvstore/auth/table.py: users and roles
LATEST: Final = b"l"  # + key: its KeyValue, or from LARGE_BYTES up, the row key of the event that holds it
VERSION: Final = b"v"  # + escaped key + inverted revision and sub: the index from a key to its changes
EVENT: Final = b"e"  # + revision + sub: the Event of a change
RECORD: Final = b"r"  # + the last revision of a log entry: its EntryRecord (history/records/)
META: Final = b"m"  # + a name: the store's own bookkeeping
CLUSTER: Final = b"c"  # + a name: members, alarms and settings
LEASE: Final = b"g"  # + id
# + lease id + key: the index from a lease to its keys. An entry is valid only while the key's KeyValue names that lease
# (leases.py).
LEASED: Final = b"k"

DEADLINE: Final = b"t"  # + log time + key: the order in which keys expire (ttls.py)
TTL: Final = b"x"  # + key: the key's deadline, and the mod revision that the deadline is for
TTL_RECORD: Final = b"y"  # + revision + key: what the history knows about the TTL of that change
TTLS_UNRECORDED: Final = TTL_RECORD  # + nothing: the last revision that was made without TTL records, if any

RECEIPT: Final = b"i"  # + a row of receipts.py: the outcomes of writes with an idempotency key
TASK: Final = b"q"  # + a row of kvstore/queues/state/tasks/
QUOTA: Final = b"u"  # + a row of quotas.py
HISTORY: Final = CLUSTER + b"history"  # a HistoryState: what is pruned, and the retention policy
FEATURE_LEVEL: Final = CLUSTER + b"features"
EPOCH: Final = CLUSTER + b"epoch"  # an Epoch (meta_rows.py)
LIMITS: Final = CLUSTER + b"limits"  # the ClusterLimits (kvstore/store/state/cluster/limits.py)
ERASURE: Final = CLUSTER + b"erasure/"  # + its number, from 1: an Erasure (history/erasing.py)
ERASURES: Final = CLUSTER + b"erasures"  # the number of erasures

# The values of a row of `versions`, which say whether the change is a deletion or a put.
TOMBSTONE: Final = b"t"
PUT: Final = b""

META_FORMAT: Final = META + b"format"
META_STATE: Final = META + b"state"
# The revision up to which pruned history has been deleted (history/pruning.py).
META_PRUNED: Final = META + b"forgotten"
META_HORIZON: Final = META + b"horizon"  # a HistoryHorizon: like META_PRUNED, but by key range, if ranges differ
META_COMPACTED: Final = META + b"compacted"  # how far an earlier release has deleted the rows of `versions`
META_ERASED: Final = META + b"erased"  # the number of finished erasures, and the progress of the current one
META_SCRUBBED: Final = META + b"scrubbed"  # how many erasures have also been removed from RocksDB's files
META_CONFIGURATION: Final = META + b"configuration"  # the data of the last configuration entry that was applied
META_ENDED: Final = META + b"ended/"  # + id of a revoked lease whose rows are not all deleted yet (leases.py)
META_LIVE: Final = META + b"live"  # the size that the quota counts (live.py)
_LIVE_MARK: Final = META_LIVE + b"/"  # + inverted revision: that size as of the revision
LIVE_MARKS_END: Final = META_LIVE + b"0"  # the upper bound of these rows, since "0" is the byte after "/"
META_SEEN: Final = META + b"seen/"  # + member ID (8 bytes): (boot, sequence) of that member's last applied request

_REVISION_SUB: Final = Struct(">QI")
_EVENT_ROW: Final = Struct(">cQI")
_VERSION_TAIL: Final = Struct(">2sQI")  # the end of an escaped key, then revision and sub, both inverted
_U64: Final = Struct(">Q")
_PAIR: Final = Struct(">QQ")
_LEASE_ID: Final = Struct(">q")  # a lease id; signed, since clients may choose negative ids

KEY_END: Final = b"\0\x01"  # follows the escaped key in a row of `versions`
_ZERO: Final = b"\0"
_ESCAPED_ZERO: Final = b"\0\xff"
_KEY_END_AT: Final = -_VERSION_TAIL.size
_LAST_EVENT: Final = int.from_bytes(_EVENT_ROW.pack(EVENT, REVISION_MAX, SUB_MAX))

pack_u64 = _U64.pack
pack_pair = _PAIR.pack


def unpack_u64(row: bytes) -> int:
    value: int = _U64.unpack(row)[0]
    return value


def unpack_pair(row: bytes) -> tuple[int, int]:
    first, second = _PAIR.unpack(row)
    return first, second


def after(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of the rows that begin with `prefix`, whose first byte must not be ff."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes((head[-1] + 1,))


# Rows of `latest` and `versions`


def latest_rows(low: bytes, high: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of the rows of `latest` for the keys [low, high)."""
    end = b"m" if high is None else LATEST + high  # "m" is the first byte after LATEST
    return LATEST + low, end


def escape_zeros(key: bytes) -> bytes:
    """Escape a key so that it cannot contain KEY_END. All versions of "a" then sort before those of "a" 00."""
    return key.replace(_ZERO, _ESCAPED_ZERO)


def version_key(key: bytes, revision: int, sub: int) -> bytes:
    """Return the row of a key's version. Revision and sub are inverted, so that the newest version sorts first."""
    if 0 in key:
        key = key.replace(_ZERO, _ESCAPED_ZERO)  # `escape_zeros`, inlined because every put comes here
    return VERSION + key + _VERSION_TAIL.pack(KEY_END, REVISION_MAX - revision, SUB_MAX - sub)


def version_prefix(key: bytes) -> bytes:
    """Return the prefix that the rows of all versions of a key share."""
    return VERSION + escape_zeros(key) + KEY_END


def version_from(key: bytes, revision: int) -> bytes:
    """Return where a scan for the newest version at or before `revision` begins."""
    return version_prefix(key) + _U64.pack(REVISION_MAX - revision)


def version_end(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of a key's versions, given the key's `version_prefix`."""
    return prefix[:-1] + b"\x02"  # the prefix ends in 00 01, so 00 02 sorts after all its rows


def version_rows(low: bytes, high: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of all versions of all keys in [low, high)."""
    end = after(VERSION) if high is None else VERSION + escape_zeros(high)
    return VERSION + escape_zeros(low), end


def split_version(row: bytes) -> tuple[bytes, int, int]:
    """Split a row of `versions` into the key's version_prefix, the revision and the sub-revision."""
    revision, sub = _REVISION_SUB.unpack_from(row, len(row) - POSITION_BYTES)
    return row[:-POSITION_BYTES], REVISION_MAX - revision, SUB_MAX - sub


def version_user_key(prefix: bytes) -> bytes:
    """Return the key that has this `version_prefix`."""
    escaped_key = prefix[len(VERSION) : -len(KEY_END)]
    return escaped_key.replace(_ESCAPED_ZERO, _ZERO)


def latest_rows_of(versions: list[bytes]) -> list[bytes]:
    """Return the row of `latest` for the key of each row of `versions`."""
    return [LATEST + row[1:_KEY_END_AT].replace(_ESCAPED_ZERO, _ZERO) for row in versions]


def event_rows_of(versions: list[bytes]) -> list[bytes]:
    """Return the row of `events` for each row of `versions`. One subtraction inverts both revision and sub."""
    return [(_LAST_EVENT - int.from_bytes(row[-POSITION_BYTES:])).to_bytes(_EVENT_ROW.size) for row in versions]


def position_from(revision: int) -> bytes:
    """Return the lowest ending that the row of a version at or before `revision` can have."""
    return _REVISION_SUB.pack(REVISION_MAX - revision, 0)


# Rows that are ordered by revision


def event_row(revision: int, sub: int) -> bytes:
    return _EVENT_ROW.pack(EVENT, revision, sub)


def event_from(revision: int) -> bytes:
    """Return where a scan for the events of `revision` and later ones begins."""
    return EVENT + _U64.pack(revision)


def split_event(row: bytes) -> tuple[int, int]:
    revision, sub = _REVISION_SUB.unpack_from(row, 1)
    return revision, sub


def ttl_record_row(revision: int, key: bytes = b"") -> bytes:
    """Return the row of a change's TTL record. Without `key`, return where the records of `revision` begin."""
    return TTL_RECORD + pack_u64(revision) + key


def record_row(last_revision: int) -> bytes:
    """Return the row of a log entry's record (author and time), which is stored under the entry's last revision."""
    return RECORD + _U64.pack(last_revision)


def live_mark_row(revision: int) -> bytes:
    """Return the row that records the store's size at `revision`. The newest of these size marks sorts first."""
    return _LIVE_MARK + _U64.pack(REVISION_MAX - revision)


# Rows of members and leases


def seen_row(member: int) -> bytes:
    return META_SEEN + _U64.pack(member)


def lease_row(lease: int) -> bytes:
    """Return the row of the lease itself."""
    return LEASE + _LEASE_ID.pack(lease)


def leased_row(lease: int, key: bytes) -> bytes:
    """Return the row of a leased key in the lease-to-key index."""
    return LEASED + _LEASE_ID.pack(lease) + key


def leased_rows(lease: int) -> tuple[bytes, bytes]:
    """Return the bounds of a lease's rows in the lease-to-key index."""
    low = LEASED + _LEASE_ID.pack(lease)
    return low, after(low)


def stale_lease_row(lease: int) -> bytes:
    return META_ENDED + _LEASE_ID.pack(lease)


def lease_id_in(row: bytes) -> int:
    """Return the ID in a `lease_row` or a `stale_lease_row`."""
    lease: int = _LEASE_ID.unpack_from(row, len(row) - _LEASE_ID.size)[0]
    return lease

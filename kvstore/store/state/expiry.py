"""Reads and renews TTLs, and deletes the keys that have expired.

A key's TTL is stored in a row of its own, with the deadline and the revision of the key that it was set for. If the key
is overwritten or deleted, the TTL is *cancelled*: its row may remain, but has no effect.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.common import levels
from kvstore.pb.history_pb2 import TtlChange
from kvstore.pb.keys_pb2 import ExpireRequest, KeysExpiry
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.mvcc.ttls import MILLISECOND, NEVER, deadline_in, deadline_keys, ttl_rows
from raft.varint import varint

# Hard limits on what one expiry request deletes. They override the limit in the request.
EXPIRED_KEYS_MAX: Final = 1000
EXPIRED_BYTES_MAX: Final = 4 << 20

_CHUNK: Final = 64
_EXISTS: Final = b"\x10\x01"  # `exists = true` in an ExpireResponse or a TimeToLiveResponse
_MISSING: Final = b""  # the body of both responses for a key that does not exist
_TTL_TAG: Final = b"\x18"  # the protobuf tag of the remaining time in a TimeToLiveResponse


def expire(group: WriteGroup, request: ExpireRequest) -> bytes:
    """Set or remove a TTL, and return the response body. No revision is created, so renewals add no history."""
    key = request.key
    kv = group.get_unexpired(key)
    if kv is None:
        return _MISSING

    mod_revision = KeyValue.FromString(kv).mod_revision
    ttl_ms = 0 if request.persist else request.ttl_ms
    changes_ttl = ttl_ms != 0 or group.deadline_of(key, kv) != NEVER
    if changes_ttl and group.feature_level >= levels.TRANSACTIONS:
        _record_ttl_change(group, key, mod_revision, ttl_ms)

    if request.persist:
        group.ttls.remove(key, group.ttls.get(key))
    else:
        group.ttls.set(key, group.entry_time + request.ttl_ms * MILLISECOND, mod_revision)
    return _EXISTS


def _record_ttl_change(group: WriteGroup, key: bytes, mod_revision: int, ttl_ms: int) -> None:
    """Record who has changed a TTL, since no revision shows that."""
    change = TtlChange(ttl_ms=ttl_ms, user=group.user, time=group.entry_time, revision=group.latest_revision)
    # A full record drops an old change. Only the newer feature levels mark the gap that this leaves.
    marks_gap = group.feature_level >= levels.TASK_INDEX
    group.ttl_records.add_change(key, mod_revision, change, marks_gap=marks_gap)


def time_to_live(reader: Reader, key: bytes) -> bytes:
    """Return the body of a TimeToLiveResponse."""
    kv = reader.get_unexpired(key)
    if kv is None:
        return _MISSING
    deadline = reader.deadline_of(key, kv)
    if deadline == NEVER:
        return _EXISTS
    remaining_ms = (deadline - reader.log_time()) // MILLISECOND
    return _EXISTS + _TTL_TAG + varint(max(remaining_ms, 1))


async def first_with_ttl(reader: Reader, low: bytes, high: bytes | None) -> bytes:
    """Return the first live key of [low, high) that has a TTL, or b"" if there is none."""
    budget = reader.budget()
    scan = reader.scan(*ttl_rows(low, high))
    while rows := scan.rows(_CHUNK):
        for row, encoded_ttl in rows:
            key = row[1:]  # without the table's prefix
            kv = reader.get_latest(key)
            if kv is not None and not _is_cancelled(encoded_ttl, kv):
                return key
            await budget.pause_if_spent()
    return b""


def _is_cancelled(encoded_ttl: bytes | None, kv: bytes) -> bool:
    return deadline_in(encoded_ttl, kv) == NEVER


class _Work(NamedTuple):
    """How much of an expiry request's limits has been used."""

    keys: int
    bytes_read: int


def delete_expired(group: WriteGroup, request: KeysExpiry) -> None:
    """Delete expired keys. With what is left of the limits, remove the rows of the request's cancelled TTLs."""
    keys_max = min(request.limit, EXPIRED_KEYS_MAX)
    done = _delete_due_keys(group, keys_max)
    _remove_cancelled(group, request.cancelled[: keys_max - done.keys], EXPIRED_BYTES_MAX - done.bytes_read)


def _delete_due_keys(group: WriteGroup, keys_max: int) -> _Work:
    """Remove the TTLs whose deadline has passed, earliest first, and delete their keys unless the TTL is cancelled."""
    due_rows = group.ttls.due(group.entry_time, keys_max)
    due_keys = deadline_keys(due_rows)
    group.read_ahead(due_keys)

    expired_keys: list[bytes] = []
    expired_kvs: list[bytes] = []
    keys_read = 0
    bytes_read = 0
    for key, encoded_ttl in zip(due_keys, group.ttls.get_many(due_keys), strict=True):
        if bytes_read >= EXPIRED_BYTES_MAX:
            break
        kv = group.get_latest(key)
        if kv is not None and not _is_cancelled(encoded_ttl, kv):
            expired_keys.append(key)
            expired_kvs.append(kv)
        keys_read += 1
        bytes_read += len(kv or key)  # a missing key costs only its name

    group.delete_many(expired_keys, expired_kvs)
    group.deletes += len(expired_keys)
    group.ttls.remove_due(due_rows[:keys_read], due_keys[:keys_read])
    return _Work(keys_read, bytes_read)


def _remove_cancelled(group: WriteGroup, keys: Sequence[bytes], bytes_left: int) -> None:
    """Remove the TTL rows of those keys that have been deleted or overwritten since their TTL was set."""
    for key in keys:
        if bytes_left <= 0:
            break
        kv = group.get_latest(key)
        encoded_ttl = group.ttls.get(key)
        if kv is None or _is_cancelled(encoded_ttl, kv):
            group.ttls.remove(key, encoded_ttl)
        bytes_left -= len(kv or key)  # a missing key costs only its name

"""Decides before a write is applied whether its response is small enough for every member to build and store it.

The memory limits on ordinary responses depend on the member and on its other callers, so they must not decide what
becomes replicated state. This check depends only on the request and the live keys, and its work is bounded. It counts
both branches of a txn, so it may reject a response that would have fitted.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyTxn, all_ops
from kvstore.store.state.mvcc.entry_cost import SHARE_KEYS
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.space_cost import append_cost

_CHUNK_MAX: Final = 64
_NUMBER_BYTES: Final = 20  # the longest value that an increment writes


class Read(NamedTuple):
    """Keys whose values a response may hold."""

    key: bytes
    range_end: bytes
    # Whether a past revision is read. While an erasure is in progress, past values may differ between members.
    is_past: bool
    written: list[int]  # sizes of the values that the same request may write to this range before the read


def reads_of(txn: AnyTxn | None) -> list[Read]:
    """Return the txn's reads. Stop early once they exceed SHARE_KEYS keys, since the response is then not small."""
    reads: list[Read] = []
    writes: list[tuple[bytes, int]] = []  # keys and sizes, sorted
    appended_bytes = 0  # the keys of new events are not known yet, so any later read may return them
    key_count = 0
    for op in all_ops(txn):
        kind = op.WhichOneof("request")
        if kind is None:
            continue
        request = getattr(op, kind)
        is_range = kind == "request_range"
        returns_deleted = kind == "request_delete_range" and request.prev_kv

        if is_range or returns_deleted:
            written = _sizes_within(writes, request.key, request.range_end)
            if appended_bytes:
                written.append(appended_bytes)
            is_past = is_range and request.revision > 0
            reads.append(Read(request.key, request.range_end, is_past, written))
            key_count += len(written)
            if key_count > SHARE_KEYS:
                break
        elif kind == "request_append":
            appended_bytes += append_cost(request)
        elif kind == "request_increment":
            insort(writes, (request.key, len(request.key) + _NUMBER_BYTES))
        elif kind == "request_put":
            insort(writes, (request.key, len(request.key) + len(request.value)))
            if request.prev_kv:
                reads.append(Read(request.key, range_end=b"", is_past=False, written=[]))
    return reads


def _sizes_within(writes: list[tuple[bytes, int]], key: bytes, range_end: bytes) -> list[int]:
    """Return the sizes of those writes whose keys lie in a range. `writes` has (key, size), sorted."""
    low, high = range_bounds(key, range_end)
    start = bisect_left(writes, (low, 0))
    end = len(writes) if high is None else bisect_left(writes, (high, 0))
    return [size for _, size in writes[start:end]]


async def are_small(reader: Reader, reads: list[Read], bytes_max: int) -> bool:
    """Whether the reads cover at most SHARE_KEYS keys and `bytes_max` bytes."""
    key_count = 0
    size = 0
    budget = reader.budget()
    for read in reads:
        if read.is_past:
            return False
        key_count += len(read.written)
        size += sum(read.written)
        for kvs in _stored(reader, read):
            key_count += len(kvs)
            size += sum(map(len, kvs))
            if key_count > SHARE_KEYS or size > bytes_max:
                return False
            await budget.pause_if_spent()
    return key_count <= SHARE_KEYS and size <= bytes_max


def _stored(reader: Reader, read: Read) -> Iterator[list[bytes]]:
    """Yield the stored KeyValues that a read covers, in chunks that start small because values may be large."""
    if not read.range_end:
        kv = reader.get_latest(read.key)
        yield [] if kv is None else [kv]
        return
    scan = reader.scan_latest(*range_bounds(read.key, read.range_end))
    chunk_keys = 1
    while not scan.done:
        yield [kv for _, kv in scan.rows(chunk_keys)]
        chunk_keys = min(2 * chunk_keys, _CHUNK_MAX)

"""A range in chunks, for results that are larger than a message (RangeStream of etcd 3.7).

All chunks are read at one revision: by default, the newest when the first chunk is read. Each chunk opens its own view,
so that a slow client keeps no files in use. If the revision is compacted in between, the client gets COMPACTED. Chunks
begin with ten keys and double up to the largest size of a message. Together they are what `range_` returns.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.memory_budget import SMALL_BYTES, Backlog
from kvstore.errors import STREAM_DROPPED, Code, KvError
from kvstore.mvcc.encoding import key_of, split_by_size, without_value
from kvstore.mvcc.reads.meter import Meter, unmetered
from kvstore.mvcc.reads.past import source_of
from kvstore.mvcc.reads.range import check_revision, count_rest, has_filters, range_
from kvstore.mvcc.reads.sources import Source, Unexpired
from kvstore.mvcc.store import MvccStore, Reader
from kvstore.pb.rpc_pb2 import RangeRequest

FIRST_KEYS: Final = 10
STEP_KEYS: Final = 16  # keys per step; kept small, because keys that overflow a chunk must be read again


SORT_UNSUPPORTED: Final = KvError(Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
FILTERS_UNSUPPORTED: Final = KvError(Code.UNIMPLEMENTED, "RangeStream does not support revision filters")


def check_range_stream(request: RangeRequest) -> None:
    """Raise KvError for options that etcd's RangeStream does not support either."""
    by_key = request.sort_target == RangeRequest.KEY and request.sort_order != RangeRequest.DESCEND
    if request.sort_order != RangeRequest.NONE and not by_key:
        raise SORT_UNSUPPORTED.fresh()
    if has_filters(request):
        raise FILTERS_UNSUPPORTED.fresh()


@dataclass(slots=True)
class RangeChunk:
    """One chunk of a streamed range. Only the last chunk has `count` and `more`."""

    kvs: list[bytes]  # encoded KeyValues
    revision: int  # the store's revision when the first chunk was read
    last: bool
    count: int = 0
    more: bool = False


async def range_stream(
    store: MvccStore, request: RangeRequest, bytes_max: int, skips_expired: bool = False
) -> AsyncGenerator[RangeChunk, None]:
    """Yield a range in chunks. Call `check_range_stream` first. Raises KvError.

    bytes_max: the size of a chunk. A single KeyValue that is larger is a chunk by itself.
    skips_expired: leave out expired keys even though the request names a revision.
    """
    # Sorting needs the whole range at once. (etcd 3.7 sorts each chunk by itself, and sends some keys twice.)
    if request.count_only or not request.range_end or request.sort_target != RangeRequest.KEY:
        async with aclosing(_stream_whole(store, request, bytes_max)) as chunks:
            async for chunk in chunks:
                yield chunk
        return
    newest = store.current_revision
    revision = request.revision if request.revision > 0 else newest
    low, high = range_bounds(request.key, request.range_end)
    keys, sent = FIRST_KEYS, 0

    async def read() -> tuple[list[bytes], int, bool]:
        """Return the next KeyValues, the number of keys beyond the limit, and whether this is the last chunk."""
        with store.view() as view:
            check_revision(view, revision)
            source = source_of(view, low, high, revision)
            if (skips_expired or request.revision <= 0) and view.count_expired(low, high) != 0:
                source = Unexpired(source, view)
            wanted = min(keys, request.limit - sent) if request.limit > 0 else keys
            kvs, fitted = await _read(view, source, wanted, bytes_max, request.keys_only)
            behind = await count_rest(source, unmetered(), view.budget()) if sent + len(kvs) == request.limit else 0
            return kvs, behind, source.ended and fitted

    while True:
        kvs, behind, last = await read()
        sent += len(kvs)
        size = sum(map(len, kvs))
        if size > SMALL_BYTES and not store.responses.has_room(size):
            raise store.responses.refusal(size)
        if last:
            yield RangeChunk(kvs, newest, True, sent + behind, behind > 0)
            return
        keys *= 2
        if kvs:
            low = key_of(kvs[-1]) + b"\0"
        yield RangeChunk(kvs, newest, False)


async def _stream_whole(store: MvccStore, request: RangeRequest, bytes_max: int) -> AsyncGenerator[RangeChunk, None]:
    """Read the whole range at once, then yield it in chunks. Unsent chunks may be dropped if memory runs short."""
    with store.view() as view, Meter(store.responses) as meter:
        whole, newest = await range_(view, request, meter), view.current_revision
        size = meter.size
    del view  # the view would keep a database open after a snapshot has replaced it
    chunks = split_by_size(whole.kvs, bytes_max)[::-1]
    whole.kvs.clear()
    backlog = Backlog(store.responses, chunks.clear)
    backlog.add(size)
    try:
        while len(chunks) > 1:
            yield RangeChunk(chunks.pop(), newest, False)
    finally:
        backlog.close()
    if not chunks:
        raise STREAM_DROPPED.fresh()
    yield RangeChunk(chunks.pop(), newest, True, whole.count, whole.more)


async def _read(view: Reader, source: Source, wanted: int, bytes_max: int, keys_only: bool) -> tuple[list[bytes], bool]:
    """Return up to `wanted` KeyValues, and a flag that is False if reading stopped at `bytes_max`."""
    budget = view.budget()
    kvs: list[bytes] = []
    size = 0
    while len(kvs) < wanted and not source.ended:
        some = source.kvs(min(STEP_KEYS, wanted - len(kvs)))
        for kv in map(without_value, some) if keys_only else some:
            size += len(kv)
            if size > bytes_max and kvs:
                return kvs, False
            kvs.append(kv)
        await budget.pause_if_spent()
    return kvs, True

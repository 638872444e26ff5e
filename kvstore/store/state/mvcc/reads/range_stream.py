"""A range in chunks, for results that are larger than a message (RangeStream of etcd 3.7).

All chunks are read at one revision: by default, the newest when the first chunk is read. Each chunk opens its own view,
so that a slow client keeps no files in use. If the revision is compacted in between, the client gets COMPACTED. Chunks
begin with ten keys and double up to the largest size of a message. Together they are what `range_` returns.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.memory_budget import SMALL_BYTES, Backlog
from kvstore.errors import STREAM_DROPPED, Code, KvError
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc.encoding import key_of, split_by_size, without_values
from kvstore.store.state.mvcc.reads.meter import Meter, unmetered
from kvstore.store.state.mvcc.reads.past import scan_at_revision
from kvstore.store.state.mvcc.reads.range import check_revision, count_rest, range_
from kvstore.store.state.mvcc.reads.range_options import has_filters
from kvstore.store.state.mvcc.reads.sources import Source, Unexpired
from kvstore.store.state.mvcc.store import MvccStore, Reader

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
) -> AsyncGenerator[RangeChunk]:
    """Yield a range in chunks. Call `check_range_stream` first. Raises KvError.

    bytes_max: the size of a chunk. A single KeyValue that is larger is a chunk by itself.
    skips_expired: leave out expired keys even though the request names a revision.
    """
    # Sorting needs the whole range at once. (etcd 3.7 sorts each chunk by itself, and sends some keys twice.)
    is_plain_listing = request.range_end and request.sort_target == RangeRequest.KEY
    if is_plain_listing and not request.count_only:
        chunks = _Listing(store, request, bytes_max, skips_expired).chunks()
    else:
        chunks = _stream_whole(store, request, bytes_max)

    async with aclosing(chunks):
        async for chunk in chunks:
            yield chunk


@final
class _Listing:
    """Reads a range in key order, one chunk at a time."""

    def __init__(self, store: MvccStore, request: RangeRequest, bytes_max: int, skips_expired: bool) -> None:
        self._store = store
        self._request = request
        self._bytes_max = bytes_max
        self._skips_expired = skips_expired or request.revision <= 0
        self._store_revision = store.current_revision  # reported with every chunk
        self._read_revision = request.revision if request.revision > 0 else self._store_revision
        self._low, self._high = range_bounds(request.key, request.range_end)  # the keys that are not read yet
        self._keys_read = 0

    async def chunks(self) -> AsyncGenerator[RangeChunk]:
        keys_max = FIRST_KEYS
        while True:
            chunk = await self._next_chunk(keys_max)
            size = sum(map(len, chunk.kvs))
            # Small responses are exempt from the memory limit.
            if size > SMALL_BYTES and not self._store.responses.has_room(size):
                raise self._store.responses.refusal(size)
            yield chunk
            if chunk.last:
                return
            keys_max *= 2

    async def _next_chunk(self, keys_max: int) -> RangeChunk:
        limit = self._request.limit
        if limit > 0:
            keys_max = min(keys_max, limit - self._keys_read)

        beyond_limit = 0
        with self._store.view() as view:
            source = self._open(view)
            kvs, all_fitted = await _read(view, source, keys_max, self._bytes_max, self._request.keys_only)
            self._keys_read += len(kvs)
            if self._keys_read == limit:
                beyond_limit = await count_rest(source, unmetered(), view.budget())

        if source.ended and all_fitted:
            return RangeChunk(
                kvs, self._store_revision, last=True, count=self._keys_read + beyond_limit, more=beyond_limit > 0
            )
        if kvs:
            self._low = key_of(kvs[-1]) + b"\0"
        return RangeChunk(kvs, self._store_revision, last=False)

    def _open(self, view: Reader) -> Source:
        check_revision(view, self._read_revision)
        source = scan_at_revision(view, self._low, self._high, self._read_revision)
        # `count_expired` is None if the number is unknown, and then the keys must be checked too.
        if self._skips_expired and view.count_expired(self._low, self._high) != 0:
            return Unexpired(source, view)
        return source


async def _stream_whole(store: MvccStore, request: RangeRequest, bytes_max: int) -> AsyncGenerator[RangeChunk]:
    """Read the whole range at once, then yield it in chunks. Unsent chunks may be dropped if memory runs short."""
    with store.view() as view, Meter(store.responses) as meter:
        whole = await range_(view, request, meter)
        newest = view.current_revision
        size = meter.size
    del view  # the view would keep a database open after a snapshot has replaced it

    chunks = split_by_size(whole.kvs, bytes_max)[::-1]  # reversed, so that `pop` takes them in order
    whole.kvs.clear()
    backlog = Backlog(store.responses, chunks.clear)  # the memory budget calls `chunks.clear` to drop the unsent chunks
    backlog.add(size)
    try:
        while len(chunks) > 1:
            yield RangeChunk(chunks.pop(), newest, last=False)
    finally:
        backlog.close()

    if not chunks:
        # The memory budget has dropped the unsent chunks while the client was reading.
        raise STREAM_DROPPED.fresh()
    yield RangeChunk(chunks.pop(), newest, last=True, count=whole.count, more=whole.more)


async def _read(
    view: Reader, source: Source, keys_max: int, bytes_max: int, keys_only: bool
) -> tuple[list[bytes], bool]:
    """Return up to `keys_max` KeyValues, and a flag that is False if reading stopped at `bytes_max`."""
    budget = view.budget()
    kvs: list[bytes] = []
    size = 0
    while len(kvs) < keys_max and not source.ended:
        step_kvs = source.kvs(min(STEP_KEYS, keys_max - len(kvs)))
        if keys_only:
            step_kvs = without_values(step_kvs)
        for kv in step_kvs:
            size += len(kv)
            if size > bytes_max and kvs:
                return kvs, False
            kvs.append(kv)
        await budget.pause_if_spent()
    return kvs, True

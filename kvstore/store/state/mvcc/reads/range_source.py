"""Prepares a range read: opens the Source that yields its keys, and finds their total count if that is cheap.

A response always has the total count. If only a page of keys is read, counting the rest would be most of the work. So:

    at the newest revision    the count comes from the store's cache, which is filled here if necessary
    at a past revision        the count is known if the request continues a listing whose last page was served here

A page in descending key order needs only the range's *last keys*, so its source can start near the end.

A `Budget` is a time slice: once it is spent, the work pauses so that the event loop can run.
"""

from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.past import scan_at_revision
from kvstore.store.state.mvcc.reads.range_options import keys_to_read, needs_only_last_keys
from kvstore.store.state.mvcc.reads.sources import Latest, Source, Unexpired
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.view import ReadView

_CHUNK: Final = 256  # keys per step


@final
class RangeOpener:
    def __init__(self, reader: Reader, request: RangeRequest, budget: Budget, may_take_shortcuts: bool) -> None:
        """`may_take_shortcuts` allows reading only the last keys, and deriving a past revision from the live keys.

        Both work only on a view. A txn forbids them, since it must cost the same on a view as when it is applied.
        """
        self._reader = reader
        self._request = request
        self._budget = budget
        self._low, self._high = range_bounds(request.key, request.range_end)
        self._may_take_shortcuts = may_take_shortcuts
        self._reads_only_last_keys = may_take_shortcuts and needs_only_last_keys(request)

    async def open(self) -> tuple[Source, int | None]:
        """Return the source, and the total count or None if the caller has to count."""
        reader = self._reader
        revision = self._request.revision
        source = scan_at_revision(reader, self._low, self._high, revision, self._may_take_shortcuts)

        # Keys that have expired but are not deleted yet are left out, unless the request names a revision.
        names_revision = revision > 0
        expired_count = 0 if names_revision else reader.count_expired(self._low, self._high)
        if expired_count is None:  # too many keys have expired to correct a cached count for them
            return Unexpired(source, reader), self._count_from_previous_page()

        is_past = names_revision and revision != reader.latest_revision
        if is_past:
            return source, self._count_from_previous_page()

        # The newest revision. Only with a known count can the source skip to the last keys.
        count = await self._count_stored_keys()
        if count is not None:
            count -= expired_count
            if self._reads_only_last_keys:
                # These are the page, one key beyond it, and any expired keys among them.
                start = await self._start_of_last_keys(self._request.limit + 1 + expired_count)
                source = Latest(reader, start, self._high)
        if expired_count:
            source = Unexpired(source, reader)
        return source, count

    def _count_from_previous_page(self) -> int | None:
        reader = self._reader
        if not isinstance(reader, ReadView):  # only views remember where pages have ended
            return None
        return reader.page_counts.count(self._request.revision, self._low, self._high)

    async def _count_stored_keys(self) -> int | None:
        """Return the cached count. Without one, count now, unless the read will visit all keys anyway."""
        cached_count = self._reader.count_latest(self._low, self._high)
        if cached_count is not None:
            return cached_count
        reads_one_page = keys_to_read(self._request) is not None or self._reads_only_last_keys
        if self._request.count_only or reads_one_page:
            return await self._count_and_cache()
        return None

    async def _count_and_cache(self) -> int | None:
        """Count the keys, and cache the counts. Returns None at once if they cannot be cached."""
        builder = self._reader.begin_counts(self._low, self._high)
        if builder is None:
            return None
        scan = self._reader.scan(*schema.latest_rows(self._low, self._high))
        count = 0
        try:
            while rows := scan.keys(_CHUNK):
                builder.add_block(rows)
                count += len(rows)
                await self._budget.pause_if_spent()
        finally:
            if scan.done:
                builder.finish()
            else:
                builder.abandon()
        return count

    async def _start_of_last_keys(self, count: int) -> bytes:
        """Return a key at which a scan can start and still include the range's last `count` keys."""
        reader = self._reader
        start = self._low
        if not isinstance(reader, ReadView) or reader.may_have_stale_rows(self._low, self._high):
            return start  # the stored rows may differ from the live keys
        scan = reader.scan_back(*schema.latest_rows(self._low, self._high))
        while count:
            rows = scan.keys(min(count, _CHUNK))
            if not rows:
                break
            start = rows[-1].removeprefix(schema.LATEST)
            count -= len(rows)
            await self._budget.pause_if_spent()
        return start

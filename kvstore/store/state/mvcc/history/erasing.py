"""Removes erased values from the rows of the store. scrubbing.py then removes the old rows from its files.

An erasure names a range of keys and a revision R. It covers every value of these keys that was overwritten or deleted
at or before R, so it never changes a live key. The event that put such a value stays, with an empty value and the flag
`erased`. So no revision is missing, and watches, subscriptions and `history verify` need not know about erasures.

For example, a key was put at the revisions 3, 5 and 9. An erasure with R = 7 removes only the value of revision 3.

Applying an erasure only records it. Each member then rewrites the events by itself, in time slices. The progress is
stored in the same batch as the events, so the work resumes after a crash, or on a member that receives a snapshot.

Pruning (pruning.py) may run at the same time. If it has deleted a key's newer versions, an older version may look like
the key's value at R and is skipped here. That is harmless, because pruning deletes the older version too.

Erasures are numbered from 1. `store.erasures` of them have been requested, and `store.erased` are finished. They find
the events through `versions`, the index from each key to its changes, newest first.
"""

import asyncio
from typing import Final, final

from kvstore.common.failpoints import fail_async
from kvstore.common.key_ranges import range_bounds
from kvstore.pb.history_pb2 import EraseResponse, Erasure
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import erased_event
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore, Reader, ReadView

PREVIEW_VERSIONS_MAX: Final = 50_000
PREVIEW_SECONDS: Final = 1.0  # well within a client's timeout
PREVIEW_KEYS: Final = 10
_SHOWN_KEY_BYTES: Final = 1024
_COUNT_BYTES: Final = 8  # META_ERASED holds the number of finished erasures, and then the last row that was handled
_CHUNK: Final = 256
_POLL_SECONDS: Final = 0.05


def read_erasure(store: MvccStore, number: int) -> Erasure:
    row = store.get(schema.ERASURE + schema.pack_u64(number))
    assert row is not None, f"erasure {number} has no record"
    return Erasure.FromString(row)


async def comparable_view(store: MvccStore) -> ReadView:
    """Wait until all erasures are complete, so that the returned view can be compared with other members' views."""
    while store.erased < store.erasures:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
    return store.view()


async def erase_rows(store: MvccStore) -> None:
    """Finish the oldest erasure that is not done, if there is one."""
    budget = store.background_budget()
    number = store.erased + 1
    while _is_oldest_unfinished(store, number):
        await store.engine.wait_for_memtable(budget)
        await fail_async("eraseBeforeBatch")
        if store.versions_missing_until:  # wait for reindexing.py to finish rebuilding the rows of `versions`
            await asyncio.sleep(_POLL_SECONDS)
        elif _is_oldest_unfinished(store, number):  # a snapshot may have replaced the state meanwhile
            is_finished = _erase_next_batch(store, budget)
            if not is_finished:
                await budget.pause_if_spent()


def _is_oldest_unfinished(store: MvccStore, number: int) -> bool:
    """Whether the erasure with this number exists, and is the oldest one that is not finished."""
    return number <= store.erasures and number == store.erased + 1


def _erase_next_batch(store: MvccStore, budget: Budget) -> bool:
    """Rewrite the next events, and return whether the erasure is finished.

    There is no pause between reading and writing, so a pruned event is never written again, and a snapshot may replace
    the state between any two calls.
    """
    erasure = read_erasure(store, store.erased + 1)
    progress = store.get(schema.META_ERASED) or b""
    previous_row = progress[_COUNT_BYTES:]  # empty if this erasure has not begun
    low, high = _version_rows(erasure)
    if previous_row:
        low = previous_row + b"\0"
    rows = store.scan(low, high).rows(_CHUNK)

    batch = store.engine.batch()
    if not rows:
        batch.put(schema.META_ERASED, schema.pack_u64(erasure.number))
        store.write(batch)
        store.erased = erasure.number
        return True

    for row, change_kind in rows:
        if change_kind != schema.TOMBSTONE and _is_replaced(row, previous_row, erasure.revision):
            _, revision, sub = schema.split_version(row)
            event = _event_without_value(store, revision, sub)
            if event is not None:
                batch.put(schema.event_row(revision, sub), event)
        previous_row = row
        if budget.spent():
            break
    batch.put(schema.META_ERASED, schema.pack_u64(store.erased) + previous_row)
    store.write(batch)
    return False


def _version_rows(erasure: Erasure) -> tuple[bytes, bytes]:
    return schema.version_rows(*range_bounds(erasure.key, erasure.range_end))


def _event_without_value(reader: Reader, revision: int, sub: int) -> bytes | None:
    """Return the erased form of a put's event, or None if the event is pruned or has no value."""
    event = reader.get(schema.event_row(revision, sub))
    if event is None:
        return None
    return erased_event(event)


def _is_replaced(row: bytes, previous_row: bytes, revision: int) -> bool:
    """Whether a key's version was replaced at or before `revision`.

    `previous_row` precedes `row` in the scan, or is empty at its start. If it belongs to the same key, it is the next
    newer change, which replaced this version.
    """
    if not previous_row:
        return False
    prefix, replaced_at, _ = schema.split_version(previous_row)
    is_same_key = prefix == row[: -schema.POSITION_BYTES]
    return is_same_key and replaced_at <= revision


async def preview(store: MvccStore, erasure: Erasure) -> EraseResponse:
    """Count what an erasure would remove, and the values that it would keep. The work is bounded."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PREVIEW_SECONDS
    with store.view() as view:
        counter = _PreviewCounter(view, erasure)
        budget = view.budget()
        scan = view.scan(*_version_rows(erasure))
        while rows := scan.rows(_CHUNK):
            for row, change_kind in rows:
                # Count at least one chunk, however slow the member is.
                is_out_of_time = counter.versions >= _CHUNK and loop.time() >= deadline
                if is_out_of_time or counter.versions >= PREVIEW_VERSIONS_MAX:
                    counter.response.more = True
                    return counter.response
                counter.add(row, change_kind)
                await budget.pause_if_spent()
    return counter.response


@final
class _PreviewCounter:
    """Builds the response of a preview from consecutive rows of `versions`."""

    def __init__(self, view: ReadView, erasure: Erasure) -> None:
        self._view = view
        self._revision = erasure.revision
        self._previous_row = b""
        # The row prefix of the key that was last counted in `response.keys`, so that each key is counted only once.
        self._counted_prefix = b""
        self.versions = 0
        self.response = EraseResponse()

    def add(self, row: bytes, change_kind: bytes) -> None:
        if change_kind != schema.TOMBSTONE:
            self._add_put(row)
        self._previous_row = row
        self.versions += 1

    def _add_put(self, row: bytes) -> None:
        prefix, revision, sub = schema.split_version(row)
        if _is_replaced(row, self._previous_row, self._revision):
            if _event_without_value(self._view, revision, sub) is not None:
                self._count_erased(prefix)
        elif revision <= self._revision:  # this is the key's value at the erasure's revision
            self._count_kept(prefix)

    def _count_erased(self, prefix: bytes) -> None:
        self.response.values += 1
        if prefix == self._counted_prefix:
            return
        self._counted_prefix = prefix
        self.response.keys += 1
        if self.response.keys <= PREVIEW_KEYS:
            self.response.first_keys.append(_shown_key(prefix))

    def _count_kept(self, prefix: bytes) -> None:
        self.response.kept += 1
        if self.response.kept <= PREVIEW_KEYS:
            self.response.first_kept.append(_shown_key(prefix))


def _shown_key(prefix: bytes) -> bytes:
    return schema.version_user_key(prefix)[:_SHOWN_KEY_BYTES]

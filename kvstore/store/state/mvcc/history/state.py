"""The keys of a range as they were at a revision, and how two revisions differ, also before the compact revision.

For example, revision 2 puts a=1, revision 3 puts b=1, and revision 4 puts a=2:

    state_at revision 3        a=1, b=1
    differences from 2 to 4    (a=1, a=2), (None, b=1)

Results come in pages of at most LIST_EVENTS items and about LIST_BYTES. Each page is read from a view of the store that
is closed before the page is yielded, so a slow client keeps no files in use.
"""

import asyncio
from bisect import insort
from collections.abc import AsyncGenerator
from typing import Final

from kvstore.common.key_ranges import contains
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, key_of
from kvstore.store.state.mvcc.events import kv_at
from kvstore.store.state.mvcc.history.log import LIST_BYTES, LIST_EVENTS, events_of
from kvstore.store.state.mvcc.history.records import check_known
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.reads.past import scan_at_revision
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.view import ReadView

KEYS_MAX: Final = 50_000  # the most changed keys that are held in memory; this many take about 5 MB
_STEP: Final = 256  # keys that are read in one step
_COLD_STEP: Final = 16  # the same while rows come from the disk, since each past value may need a read of it
_POLL_SECONDS: Final = 0.05

Difference = tuple[bytes | None, bytes | None]  # the KeyValue before and after


async def _open_view(store: MvccStore, low: bytes, high: bytes | None, revision: int) -> ReadView:
    """Return a view that has the state at this revision. Raises KvError if the revision is pruned."""
    # Old releases kept no index of compacted revisions. After an upgrade, wait until that index is rebuilt.
    while store.versions_missing_until and revision < store.compact_revision:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
    check_known(store, revision, (low, high))
    return store.view()


async def state_at(store: MvccStore, low: bytes, high: bytes | None, revision: int) -> AsyncGenerator[list[bytes]]:
    """Yield the KeyValues of [low, high) at `revision`, in pages. A page may be empty."""
    ended = False
    while not ended:
        kvs, ended = await _first_kvs(store, low, high, revision)
        yield kvs
        if kvs:
            low = key_of(kvs[-1]) + b"\0"  # the next possible key


async def _first_kvs(store: MvccStore, low: bytes, high: bytes | None, revision: int) -> tuple[list[bytes], bool]:
    """Return the first KeyValues of [low, high), and whether the range ends with them."""
    kvs: list[bytes] = []
    size = 0
    with await _open_view(store, low, high, revision) as view:
        scan = scan_at_revision(view, low, high, revision)
        budget = view.budget()
        is_partial = revision < view.pruned.highest(low, high)  # a topic's limits have pruned part of the range

        while not scan.ended and size < LIST_BYTES and len(kvs) < LIST_EVENTS:
            step = _COLD_STEP if view.cold.is_active() else _STEP
            chunk = scan.kvs(min(step, LIST_EVENTS - len(kvs)))
            if is_partial:
                chunk = [kv for kv in chunk if view.pruned.at(key_of(kv)) <= revision]
            kvs += chunk
            size += sum(map(len, chunk))
            await budget.pause_if_spent()
        return kvs, scan.ended


async def differences(
    store: MvccStore, low: bytes, high: bytes | None, old_revision: int, new_revision: int
) -> AsyncGenerator[list[Difference]]:
    """Yield, in key order, the keys whose value or existence differs between two revisions."""
    if old_revision <= REVISION_EMPTY:  # all keys are new, even if their changes are pruned
        async for kvs in state_at(store, low, high, new_revision):
            yield [(None, kv) for kv in kvs]
        return

    # Each pass reads all events between the revisions, and handles the next KEYS_MAX keys that they name.
    while True:
        keys, next_low = await _first_changed_keys(store, low, high, old_revision, new_revision)
        while keys:
            with await _open_view(store, low, high, old_revision) as view:
                page, keys = await _first_differences(view, keys, old_revision, new_revision)
            del view  # even a closed view would keep a database open after a snapshot has replaced it
            if page:
                yield page
        if next_low is None:
            return
        low = next_low


async def _first_changed_keys(
    store: MvccStore, low: bytes, high: bytes | None, old_revision: int, new_revision: int
) -> tuple[list[bytes], bytes | None]:
    """Return the first KEYS_MAX changed keys of [low, high) in order, and the next changed key if there is one."""
    keys: list[bytes] = []
    key_set: set[bytes] = set()
    first_omitted: bytes | None = None
    first_row = schema.event_from(old_revision + 1)
    end_row = schema.event_from(new_revision + 1)

    with await _open_view(store, low, high, old_revision) as view:
        budget = view.background_budget()
        async for events in events_of(view, low, high, first_row, end_row):
            for _, event in events:
                key = event_key(event)
                if key in key_set or not contains(low, first_omitted or high, key):
                    continue
                insort(keys, key)  # sorting all keys at once would block the event loop
                key_set.add(key)
                if len(keys) > KEYS_MAX:
                    first_omitted = keys.pop()
                    key_set.remove(first_omitted)
                await budget.pause_if_spent()
    return keys, first_omitted


async def _first_differences(
    view: ReadView, keys: list[bytes], old_revision: int, new_revision: int
) -> tuple[list[Difference], list[bytes]]:
    """Return a page of differences, and the keys that remain to be compared."""
    page: list[Difference] = []
    size = 0
    budget = view.budget()
    for position, key in enumerate(keys):
        before = kv_at(view, key, old_revision)
        after = kv_at(view, key, new_revision)
        is_retained = view.pruned.at(key) <= old_revision
        if is_retained and _comparable_value(before) != _comparable_value(after):
            page.append((before, after))
            size += len(before or b"") + len(after or b"")
        if size >= LIST_BYTES or len(page) >= LIST_EVENTS:
            return page, keys[position + 1 :]
        await budget.pause_if_spent()
    return page, []


def _comparable_value(kv: bytes | None) -> bytes | int | None:
    """Return what to compare in a diff: the value, or None for a key that does not exist.

    An erased value is unknown. Its mod revision stands in for it, so that it differs from every other version.
    """
    if kv is None:
        return None
    message = KeyValue.FromString(kv)
    return message.mod_revision if message.erased else message.value

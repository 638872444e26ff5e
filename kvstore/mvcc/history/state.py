"""The keys of a range as they were at a revision, and how two revisions differ, also before the compact revision.

The keys at a revision are read as for a Range at an old revision. For a difference, the events between
the two revisions name the keys that changed, and `versions` gives their values before and after. To limit memory, one
pass handles at most KEYS_MAX changed keys, the first ones in key order. The next pass reads the same events again.

The generators read only through plain functions, so they hold no scan while they yield. A slow client therefore keeps
no files in use (see `ReadView`).
"""

import asyncio
from bisect import insort
from collections.abc import AsyncGenerator
from typing import Final

from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, key_of
from kvstore.mvcc.events import kv_at
from kvstore.mvcc.history.log import LIST_BYTES, LIST_EVENTS, events_of
from kvstore.mvcc.history.records import check_known
from kvstore.mvcc.reads.past import source_of
from kvstore.mvcc.store import MvccStore, ReadView
from kvstore.pb.kv_pb2 import KeyValue

KEYS_MAX: Final = 50_000  # this many keys take about 5 MB
_STEP: Final = 16  # keys that are read in one step
_POLL_SECONDS: Final = 0.05


async def _view_with_revision(store: MvccStore, low: bytes, high: bytes | None, revision: int) -> ReadView:
    """Return a view that has the state at this revision. Raises KvError if the revision is pruned.

    Waits while rows of `versions` that an earlier version of kvstore deleted are being rebuilt.
    """
    while store.versions_missing_until and revision < store.compact_revision:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
    check_known(store, revision, (low, high))
    return store.view()


async def state_at(
    store: MvccStore, low: bytes, high: bytes | None, revision: int
) -> AsyncGenerator[list[bytes], None]:
    """Yield the KeyValues of [low, high) at `revision`, in lists of limited size. A list may be empty."""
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
    with await _view_with_revision(store, low, high, revision) as view:
        source = source_of(view, low, high, revision)
        budget = view.budget()
        is_partial = revision < view.pruned.highest(low, high)  # a topic's limits have pruned part of the range

        while not source.ended and size < LIST_BYTES and len(kvs) < LIST_EVENTS:
            chunk = source.kvs(min(_STEP, LIST_EVENTS - len(kvs)))
            if is_partial:
                chunk = [kv for kv in chunk if view.pruned.at(key_of(kv)) <= revision]
            kvs += chunk
            size += sum(map(len, chunk))
            await budget.pause_if_spent()
        return kvs, source.ended


Difference = tuple[bytes | None, bytes | None]  # the KeyValue before and after


async def differences(
    store: MvccStore, low: bytes, high: bytes | None, old: int, new: int
) -> AsyncGenerator[list[Difference], None]:
    """Yield, in key order, the keys whose value or existence differs between two revisions, old <= new."""
    if old <= 1:  # revision 1 is the empty store, so all keys are new, even if their changes are pruned
        async for kvs in state_at(store, low, high, new):
            yield [(None, kv) for kv in kvs]
        return

    while True:
        keys, covered_until = await _changed_keys(store, low, high, old, new)
        while keys:
            pairs = await _take_differences(await _view_with_revision(store, low, high, old), keys, old, new)
            if pairs:
                yield pairs
        if covered_until == high or covered_until is None:  # this pass has reached the end of the range
            return
        low = covered_until


async def _take_differences(view: ReadView, keys: list[bytes], old: int, new: int) -> list[Difference]:
    """Remove the first keys from the list, and return those that differ. Closes the view."""
    pairs: list[Difference] = []
    size = 0
    compared = 0
    with view:
        budget = view.budget()
        for key in keys:
            before = kv_at(view, key, old)
            after = kv_at(view, key, new)
            is_retained = view.pruned.at(key) <= old
            if is_retained and _comparable_value(before) != _comparable_value(after):
                pairs.append((before, after))
                size += len(before or b"") + len(after or b"")
            compared += 1
            if size >= LIST_BYTES or len(pairs) >= LIST_EVENTS:
                break
            await budget.pause_if_spent()
    del keys[:compared]
    return pairs


async def _changed_keys(
    store: MvccStore, low: bytes, high: bytes | None, old: int, new: int
) -> tuple[list[bytes], bytes | None]:
    """Return the sorted keys of [low, high) that changed in the revisions (old, new], and the end of the range covered.

    That end is `high`, unless more than KEYS_MAX keys changed.
    """
    keys: list[bytes] = []
    key_set: set[bytes] = set()
    with await _view_with_revision(store, low, high, old) as view:
        budget = view.background_budget()
        async for events in events_of(view, low, high, schema.event_from(old + 1), schema.event_from(new + 1)):
            # Insert key by key, because sorting fifty thousand keys at once would block the event loop.
            for _, event in events:
                key = event_key(event)
                if key in key_set or not contains(low, high, key):
                    continue
                insort(keys, key)
                key_set.add(key)
                if len(keys) > KEYS_MAX:
                    high = keys.pop()  # the next pass begins with this key
                    key_set.remove(high)
                await budget.pause_if_spent()
    return keys, high


def _comparable_value(kv: bytes | None) -> bytes | int | None:
    """Return what to compare in a diff: the value, or None for a key that does not exist.

    An erased value is unknown. Its mod revision stands in for it, so that it differs from every other version.
    """
    if kv is None:
        return None
    message = KeyValue.FromString(kv)
    return message.mod_revision if message.erased else message.value

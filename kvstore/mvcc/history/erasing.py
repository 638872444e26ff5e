"""Removes erased values from the rows of the store. scrubbing.py then removes the old rows from its files.

An erasure names a range of keys and a revision R. It covers every value of these keys that was overwritten or deleted
at or before R, so it never changes a live key. The event that put such a value stays, with an empty value and the flag
`erased`. So no revision is missing, and watches, subscriptions and `history verify` need not know about erasures.

Applying an erasure only records it. Each member then rewrites the events by itself, in time slices. The progress is
stored in the same batch as the events, so the work resumes after a crash, or on a member that receives a snapshot.

Pruning (pruning.py) may run at the same time. If it has deleted a key's newer versions, an older version may look like
the key's value at R and is skipped here. That is harmless, because pruning deletes the older version too.
"""

import asyncio
from typing import Final

from kvstore.common.failpoints import fail_async
from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import erased_event
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore, ReadView
from kvstore.pb.history_pb2 import EraseResponse, Erasure

PREVIEW_VERSIONS_MAX: Final = 50_000
PREVIEW_SECONDS: Final = 1.0  # well within a client's timeout
PREVIEW_KEYS: Final = 10
_SHOWN_KEY_BYTES: Final = 1024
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
    budget, done = store.background_budget(), store.erased
    while store.erased == done < store.erasures:
        await store.engine.settle(budget)
        await fail_async("eraseBeforeBatch")
        if store.compacted_revision:  # wait for pruning.py to finish rebuilding the rows of `versions`
            await asyncio.sleep(_POLL_SECONDS)
        elif store.erased == done < store.erasures and not _erase_some(store, budget):
            await budget.pause_if_spent()


def _erase_some(store: MvccStore, budget: Budget) -> bool:
    """Rewrite the next events, and return whether the erasure is finished.

    There is no pause between reading and writing, so a pruned event is never written again, and a snapshot may replace
    the state between any two calls.
    """
    erasure = read_erasure(store, store.erased + 1)
    previous = (store.get(schema.META_ERASED) or b"")[8:]
    low, high = schema.version_rows(*range_bounds(erasure.key, erasure.range_end))
    rows = store.scan(previous + b"\0" if previous else low, high).rows(_CHUNK)
    batch = store.engine.batch()
    for row, mark in rows:
        if mark != schema.TOMBSTONE and _is_replaced(row, previous, erasure.revision):
            event_row = schema.event_row(*schema.split_version(row)[1:])
            event = store.get(event_row)
            if event is not None and (erased := erased_event(event)) is not None:
                batch.put(event_row, erased)
        previous = row
        if budget.spent():
            break
    done = store.erased if rows else erasure.number
    batch.put(schema.META_ERASED, schema.pack_u64(done) + (previous if rows else b""))
    store.write(batch)
    store.erased = done
    return not rows


def _is_replaced(row: bytes, previous: bytes, revision: int) -> bool:
    """Whether a key's version was replaced at or before `revision`. `previous` is the preceding row in the scan."""
    return previous[:-12] == row[:-12] and schema.split_version(previous)[1] <= revision


async def preview(store: MvccStore, erasure: Erasure) -> EraseResponse:
    """Count what an erasure would remove, and the values that it would keep. The work is bounded."""
    found, previous, counted = EraseResponse(), b"", b""
    now = asyncio.get_running_loop().time
    versions, deadline = 0, now() + PREVIEW_SECONDS
    with store.view() as view:
        budget = view.budget()
        scan = view.scan(*schema.version_rows(*range_bounds(erasure.key, erasure.range_end)))
        for rows in iter(lambda: scan.rows(_CHUNK), []):
            for row, mark in rows:
                if versions >= PREVIEW_VERSIONS_MAX or (versions >= _CHUNK and now() >= deadline):
                    found.more = True
                    return found
                prefix, revision, sub = schema.split_version(row)
                is_put = mark != schema.TOMBSTONE
                if is_put and _is_replaced(row, previous, erasure.revision):
                    event = view.get(schema.event_row(revision, sub))
                    if event is not None and erased_event(event) is not None:
                        found.values += 1
                        if prefix != counted:
                            found.keys, counted = found.keys + 1, prefix
                            if found.keys <= PREVIEW_KEYS:
                                found.first_keys.append(_shown(prefix))
                elif is_put and revision <= erasure.revision:
                    found.kept += 1
                    if found.kept <= PREVIEW_KEYS:
                        found.first_kept.append(_shown(prefix))
                previous, versions = row, versions + 1
                await budget.pause_if_spent()
    return found


def _shown(prefix: bytes) -> bytes:
    return schema.version_user_key(prefix)[:_SHOWN_KEY_BYTES]

"""The check of a reader's start, which `follow`, ordered subscriptions, consumer groups and seeks share.

    the start                  the reader is warned if
    0 or 1, the beginning      its keys had changes before their history begins
    a later revision           pruning has passed it, a restore has skipped it, or it lies in the future

Pruning leaves each key's last put, so a key shows whether it is older than the history. Only a key that was also
deleted before the history begins leaves no trace. A topic with limits begins where they put its start, so the messages
that they have dropped do not count as missing from its beginning.
"""

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv, is_delete
from kvstore.store.state.mvcc.history.merging import Bounds
from kvstore.store.state.mvcc.history.records import first_known, pruned_warning, skipped_warning
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY, REVISION_FIRST_CHANGE
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk

_KEY: Final = slice(None, -schema.POSITION_BYTES)  # the part of a row of `versions` that names its key
_ROWS_PER_STEP: Final = 512

UNCHECKED: Final = "some of these keys may be older than the history; it has too many changes to check them all"


def is_future(store: MvccStore, start: int) -> bool:
    return start > store.current_revision + 1


def future_warning(store: MvccStore, start: int) -> str:
    if is_future(store, start):
        return (
            f"revision {start} lies in the future, as after a restore: the cluster is at revision "
            f"{store.current_revision}, and the changes in between will be left out"
        )
    return ""


def pruned_beginning(store: MvccStore, key_ranges: Sequence[Bounds]) -> int:
    """Return the revision at which the history of these ranges begins, or 0 if they have all of it."""
    starts = [store.horizon.highest(*bounds) for bounds in key_ranges if not store.kept.is_complete(*bounds)]
    start = max(*starts, first_known(store)) if starts else 0
    return start if start > REVISION_FIRST_CHANGE else 0


async def start_warning(
    store: MvccStore,
    start: int,
    key_ranges: Sequence[Bounds],
    wants: Callable[[bytes], bool] = bool,
    *,
    changes_max: float = math.inf,
) -> str:
    """Return what a reader from the revision `start` on will miss, or "".

    wants: selects among the ranges' keys.
    changes_max: how many stored changes to look at. If there are more, the result says that the check is incomplete.
    """
    if start > REVISION_EMPTY:
        return (
            future_warning(store, start)
            or skipped_warning(store, start - 1)
            or pruned_warning(store, start, key_ranges)
        )

    for low, high in key_ranges:
        if store.kept.is_complete(low, high):
            continue
        pruned_to = replace(store.horizon, topics={}).highest(low, high)
        complete_from = max(pruned_to, first_known(store))  # a snapshot file lacks the changes that were compacted
        if complete_from <= REVISION_FIRST_CHANGE:
            continue
        async with aclosing(_oldest_changes(store, low, high, complete_from)) as steps:
            async for count, oldest in steps:
                if any(
                    wants(key) and (revision < pruned_to or _had_predecessor(store, revision, sub))
                    for key, revision, sub in oldest
                ):
                    return (
                        f"changes before revision {complete_from} are missing, because some of these keys are older "
                        "than the history; `get` them, and start after the revision of that read"
                    )
                changes_max -= count
                if changes_max < 0:
                    return UNCHECKED
    return ""


async def _oldest_changes(
    store: MvccStore, low: bytes, high: bytes | None, last_revision: int
) -> AsyncGenerator[tuple[int, list[tuple[bytes, int, int]]]]:
    """Find (key, revision, sub) of each key's oldest stored change, if that is at or before `last_revision`.

    Each step yields how many changes it has looked at, and those that it has found.
    """
    # Revisions are inverted in these rows, so a key's oldest change comes first in a backward scan.
    first_position = schema.pack_u64(schema.REVISION_MAX - last_revision)
    previous_key = b""
    first_row, end_row = schema.version_rows(low, high)
    async for rows in walk(store.scan_back, first_row, end_row, store.budget(), _ROWS_PER_STEP):
        oldest = []
        for row, _ in rows:
            if row[-schema.POSITION_BYTES :] >= first_position and row[_KEY] != previous_key:
                previous_key, revision, sub = schema.split_version(row)
                oldest.append((schema.version_user_key(previous_key), revision, sub))
        yield len(rows), oldest


def _had_predecessor(store: MvccStore, revision: int, sub: int) -> bool:
    """Whether the key of this change existed before it. A change that was deleted meanwhile counts too."""
    event = store.get(schema.event_row(revision, sub))
    return event is None or is_delete(event) or KeyValue.FromString(event_kv(event)).version > 1

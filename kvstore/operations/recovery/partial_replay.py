"""Replays a shipped log on a base backup's store, and stops at a log index, a time or a revision.

One log entry holds several requests. So if entry 7 has made the revisions 20, 21 and 22 with a request each, a replay
to revision 21 applies only the first two requests of that entry.

The shipped log consists of *parts*: files of consecutive entries, each with the index (`last`) and the time of its last
entry. The *cluster time* is an entry's time, less the amount by which operators have set the clock back.
"""

import shutil
from collections.abc import Iterator
from enum import Enum, auto
from itertools import takewhile
from typing import NamedTuple

from kvstore.operations.recovery.part_reader import PartReader
from kvstore.operations.recovery.replay import entry_time, open_store, replay
from kvstore.pb.command_pb2 import EncodedBatch
from kvstore.store.state.command import encode_batch
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from kvstore.store.state.mvcc.store import MvccStore
from raft.types import Entry


class Stop(Enum):
    """Where a replay has stopped."""

    AFTER_ENTRY = auto()  # at the target, which is the end of an entry
    WITHIN_ENTRY = auto()  # at the target, before some request of the last entry, which may be its first
    END_OF_LOG = auto()  # the entries ran out, and nothing shows that the target was reached


class _RequestPosition(NamedTuple):
    entry_index: int
    requests_before: int  # within that entry


async def replay_to_index(store: MvccStore, reader: PartReader, before_index: int) -> Stop:
    await replay(store, reader.batches(store, before_index))
    return Stop.AFTER_ENTRY if store.applied_index + 1 == before_index else Stop.END_OF_LOG


async def replay_to_time(store: MvccStore, reader: PartReader, time: int) -> Stop:
    """Apply the entries up to `time`, which is a cluster time in nanoseconds."""
    await replay(store, _batches_until(store, reader, time))
    has_later_entry = bool(reader.parts) and store.applied_index < reader.parts[-1].last
    return Stop.AFTER_ENTRY if has_later_entry else Stop.END_OF_LOG


def _batches_until(store: MvccStore, reader: PartReader, time: int) -> Iterator[list[Entry]]:
    # If the clock was set back, times can run 12:00, 13:00, 12:01. A replay to 12:05 must not stop at 13:00. So if a
    # part ends by `time`, all entries up to its end are applied, whatever their own times.
    due_index = max([part.last for part in reader.parts if part.time <= time], default=0)

    def is_due(entry: Entry) -> bool:
        if entry.index <= due_index:
            return True
        set_back_by = read_offset(store)  # read anew, since the caller applies each batch before it takes the next
        cluster_time = entry_time(entry) - set_back_by
        return cluster_time <= time

    for batch in reader.batches(store):
        due_entries = list(takewhile(is_due, batch))
        yield due_entries
        if len(due_entries) < len(batch):
            return


async def replay_to_revision(store: MvccStore, reader: PartReader, revision: int) -> Stop:
    """Apply everything before the request that created the next revision."""
    next_request = await _find_request(store, reader, revision + 1)
    if next_request is not None:
        await replay(store, _batches_before(store, reader, next_request))
        return Stop.WITHIN_ENTRY
    await replay(store, reader.batches(store))
    return Stop.AFTER_ENTRY if store.current_revision == revision else Stop.END_OF_LOG


async def _find_request(store: MvccStore, reader: PartReader, revision: int) -> _RequestPosition | None:
    """Find the request that creates `revision`, if it was shipped. That takes a trial replay on a copy of the store."""
    trial_folder = store.engine.path.with_name("trial")
    store.engine.freeze(trial_folder)  # makes the copy
    async with open_store(trial_folder) as trial:
        await replay(trial, reader.batches(trial), until=lambda: trial.current_revision >= revision)
        # The history records which entry, and which request in it, made each revision.
        origin = Records(trial).of(revision) if trial.current_revision >= revision else None
    shutil.rmtree(trial_folder)
    if origin is None:
        return None
    entry, request = origin
    return _RequestPosition(entry_index=entry.index, requests_before=request.sub)  # `sub` counts from 0


def _batches_before(store: MvccStore, reader: PartReader, request: _RequestPosition) -> Iterator[list[Entry]]:
    index, count = request
    for batch in reader.batches(store, before_index=index + 1):
        yield [_with_first_requests(entry, count) if entry.index == index else entry for entry in batch]


def _with_first_requests(entry: Entry, count: int) -> Entry:
    """Return the entry with only its first `count` requests."""
    batch = EncodedBatch.FromString(entry.data)
    time = batch.time if count else 0  # an entry without requests has no time
    return Entry(entry.index, entry.term, encode_batch(time, batch.requests[:count]))

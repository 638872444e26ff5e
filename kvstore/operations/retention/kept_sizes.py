"""The leader measures the history of kept prefixes as it is compacted, which is when it leaves the quota.

The totals are part of the replicated state, so each change is read once, whichever members restart or lead.

Changes count as they were written, so neither compression nor an erasure lowers the totals.
"""

from contextlib import aclosing
from typing import Final

from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import KeptPrefix
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.kept import bounds_of
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.records import time_of
from kvstore.store.state.mvcc.history.retention import SECOND_NS
from kvstore.store.state.mvcc.history.size import CHANGE_BYTES
from kvstore.store.state.mvcc.history.start import start_warning
from kvstore.store.state.mvcc.meta_rows import REVISION_FIRST_CHANGE
from kvstore.store.state.mvcc.store import MvccStore

_DAY_NS: Final = 86_400 * SECOND_NS


async def report_kept_sizes(replica: Replica) -> None:
    """Bring the size of each kept prefix up to the compact revision. Raises KvError."""
    store = replica.store
    for kept in list(store.history.kept):
        first = max(kept.from_revision, kept.measured_revision + 1)
        if first <= store.compact_revision:
            command = HistoryCommand(kept_size=await _measured(store, kept, first, store.compact_revision))
            await replica.propose_one(Op.HISTORY, command.SerializeToString())


async def _measured(store: MvccStore, kept: KeptPrefix, first: int, last: int) -> KeptPrefix:
    """Return `kept` with the changes of the revisions from `first` to `last` added."""
    low, high = bounds_of(kept)
    size = kept.bytes
    is_complete = kept.is_complete
    if not kept.measured_revision:  # what precedes `from_revision` never changes, so it is examined only once
        size = await _earlier_bytes(store, kept)
        is_complete = not await start_warning(store, 0, [(low, high)])

    added = await _bytes_of(store, low, high, first, last + 1)
    time = time_of(store, last)
    return KeptPrefix(
        prefix=kept.prefix,
        from_revision=kept.from_revision,
        is_complete=is_complete,
        bytes=size + added,
        measured_revision=last,
        measured_time=time,
        daily_bytes=_daily_bytes(store, kept, added, time),
    )


async def _earlier_bytes(store: MvccStore, kept: KeptPrefix) -> int:
    """Return the size of the history that some keys have before `from_revision`, as when they were kept earlier."""
    kept_low, kept_high = bounds_of(kept)
    size = 0
    for step_low, step_high, _ in store.horizon.ranges():
        low = max(step_low, kept_low)
        high = min(filter(None, [step_high, kept_high]), default=None)
        if high is None or low < high:
            size += await _bytes_of(store, low, high, 0, kept.from_revision)
    return size


async def _bytes_of(store: MvccStore, low: bytes, high: bytes | None, first: int, end: int) -> int:
    """Return the size of the changes in the revisions [first, end). A `first` of 0 means the oldest retained one."""
    size = 0
    async with aclosing(events_of(store, low, high, schema.event_from(first), schema.event_from(end))) as pages:
        async for events in pages:
            size += sum([len(event) + len(event_key(event)) + CHANGE_BYTES for _, event in events])
    return size


def _daily_bytes(store: MvccStore, kept: KeptPrefix, added: int, time: int) -> int:
    """Return the growth per day. The previous rate stands in for the part of the last day that was measured before."""
    began = time_of(store, max(kept.from_revision, REVISION_FIRST_CHANGE))
    previous_time = max(kept.measured_time, began)
    elapsed = max(time - previous_time, 0)
    earlier = min(max(_DAY_NS - elapsed, 0), previous_time - began)
    return (kept.daily_bytes * earlier + added * _DAY_NS) // max(earlier + elapsed, SECOND_NS)

"""Gets rid of the copies of erased values that are outside of their keys' rows (see local_erasure.py).

The Raft log still has the requests that wrote the values, so `purge_log` deletes its files. Rows that await their
deletion may have the values too, so `wait_for_deletions` must return before the store's files are rewritten.
"""

import asyncio
from contextlib import closing
from typing import Final

from kvstore.operations.recovery.shipper import LogShipper
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import read_entries
from kvstore.queues.state.tasks.timer_rows import JOURNAL, TIMERS, timers_until
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.store import MvccStore
from raft.storage.base import LogStorage

POLL_SECONDS: Final = 0.1
# How long an erasure waits for lagging members and the log shipper before it deletes the Raft log. After that, a
# lagging member needs a snapshot, and the shipper needs a new base backup.
CATCH_UP_SECONDS: Final = 5.0
_TIMERS_PER_READ: Final = 256


async def purge_log(replica: Replica, storage: LogStorage, shipper: LogShipper) -> None:
    """Delete the Raft log's current files, after giving lagging members and the shipper time to read them."""
    # Later entries go to a new file. `storage.sealed_index` is where the old files end, or None once they are gone.
    await replica.node.seal_log()

    deadline = replica.now() + CATCH_UP_SECONDS
    flushed_index = 0  # the log may only lose entries that the store has flushed
    while storage.sealed_index is not None:
        sealed_index = storage.sealed_index
        is_applied = replica.store.applied_index >= sealed_index
        if is_applied and flushed_index < sealed_index:
            flushed_index = await replica.store.flush()

        if replica.now() >= deadline:
            await replica.node.compact(flushed_index)  # even if others still need the entries
        elif _all_members_have(replica, sealed_index):
            await shipper.compact(flushed_index)  # keeps the entries that are not shipped yet

        if _has_sealed_files(storage):  # the compaction may have deleted them just now
            await asyncio.sleep(POLL_SECONDS)
    await _wait_for_running_compaction(replica)


def _all_members_have(replica: Replica, index: int) -> bool:
    return replica.node.status().replicated_index >= index


def _has_sealed_files(storage: LogStorage) -> bool:
    return storage.sealed_index is not None


async def _wait_for_running_compaction(replica: Replica) -> None:
    """Log compactions run one at a time, so one that compacts nothing returns when the earlier ones have ended."""
    await replica.node.compact(0)


async def wait_for_deletions(store: MvccStore, compactor: Compactor) -> None:
    """Wait until the rows of pruned history, of revoked leases' keys and of deleted workflow runs are gone."""
    while compactor.running or compactor.pending or _has_unswept_leases(store):  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    for serial in await _journals_to_delete(store):
        while _journal_exists(store, serial):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)


def _has_unswept_leases(store: MvccStore) -> bool:
    """Whether a lease has ended whose keys are already invisible, but still have their rows."""
    return any(store.ended.values())


async def _journals_to_delete(store: MvccStore) -> list[int]:
    """Return the serial numbers of the journals of deleted workflow runs. Each has a due timer that will delete it."""
    budget = store.budget()
    serials: list[int] = []
    with closing(store.view()) as view:
        due_timers = view.scan(schema.TASK + TIMERS, schema.TASK + timers_until(store.last_entry_time))
        while rows := due_timers.rows(_TIMERS_PER_READ):
            serials += [_journal_serial(timer) for _, timer in rows if timer.startswith(JOURNAL)]
            await budget.pause_if_spent()
    return serials


def _journal_serial(timer: bytes) -> int:
    """The value of a journal's timer is JOURNAL, followed by the serial number in decimal."""
    return int(timer.removeprefix(JOURNAL))


def _journal_exists(store: MvccStore, serial: int) -> bool:
    at_most_one_entry = read_entries(TaskRows(store), serial, after=0, bytes_max=0)
    return bool(at_most_one_entry)

"""The state machine that the raft node drives, and the housekeeper that keeps log and store small.

The store has no write-ahead log of its own: whatever was applied since its last flush exists only in memory and in the
Raft log. When that exceeds a limit in entries, bytes or seconds, the housekeeper flushes the store and then compacts
the log up to the index that is now durable. The order matters: if the log were compacted first, a crash would lose what
was only in memory. The node keeps some older entries for members that are slightly behind; a member that is further
behind gets a snapshot (data/snapshots/snapshots.py).

The housekeeper also deletes the rows of pruned history in the background. etcd's metrics call that a compaction
too, but it has nothing to do with the log.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, final

import structlog

from kvstore.common.histogram import APPLIES, COMPACTIONS
from kvstore.store.data.snapshots.snapshots import Snapshots
from kvstore.store.state.applier import Applier
from kvstore.store.state.mvcc.engine import BUFFER_BYTES
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.leases import LeaseSweeper
from kvstore.store.state.mvcc.store import MvccStore, StoreError
from raft.core.membership import decode_configuration
from raft.runtime import Clock
from raft.snapshot import ReceivedSnapshot, SnapshotReader, SnapshotWriter
from raft.state_machine import StateMachine
from raft.types import Entry, Index

log = structlog.get_logger(__name__)

# Flush the store after applying this many bytes, or after the time limit below. This bounds the replay after a crash
# when entries are large or slow. Otherwise, a member that crashes during the replay would start over each time.
APPLIED_BYTES_MAX: Final = 64 * 1024 * 1024
# This limit counts CPU time. With elapsed time, a member that is short of CPU would flush many small files, and would
# then spend even more CPU on merging them.
APPLIED_SECONDS_MAX: Final = 5.0

RECOVERY_PAGE: Final = '"A log entry stops members" in docs/operations/troubleshooting.md'


@final
class Housekeeper:
    """Flushes the store, compacts the log, and deletes the rows that no read can reach."""

    def __init__(
        self, store: MvccStore, compactor: Compactor, entries_max: int, bytes_max: int = APPLIED_BYTES_MAX
    ) -> None:
        self._store = store
        self._history_deleter = compactor
        self._lease_sweeper = LeaseSweeper(store)
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._bytes_due = bytes_max  # the limit for the next flush, which `stagger` changes once
        self._entries = 0  # entries applied since the last flush began
        self._bytes = 0
        self._seconds = 0.0  # the CPU time that applying those entries took
        self._flush_due = asyncio.Event()
        self.compacted_at = 0.0  # the Unix time when pruned history was last deleted, or 0; for /metrics
        self._deletion_due = asyncio.Event()  # set while unreachable rows wait for the background deletion
        self.wake_deletion_if_pending()

    def stagger(self, member_id: int, members: list[int]) -> None:
        """Schedule one early flush, at a different point on each member.

        Otherwise, members that start together would always flush at the same time, and every quorum would wait for busy
        disks.
        """
        rank = len([other for other in members if other < member_id])
        # The member with the lowest id keeps the usual limit. Each other member first flushes at a different fraction
        # of the store's write buffer.
        if rank:
            self._bytes_due = BUFFER_BYTES * rank // len(members)

    def wake_deletion_if_pending(self) -> None:
        """Wake the background deletion if an applied batch has left unreachable rows."""
        if self._history_deleter.pending or self._lease_sweeper.pending:
            self._deletion_due.set()

    def note_applied(self, entries: list[Entry], seconds: float) -> None:
        """Count applied entries, which took `seconds` of CPU time, and schedule a flush if a limit is reached."""
        self._entries += len(entries)
        self._bytes += sum([len(entry.data) for entry in entries])
        self._seconds += seconds
        if self._bytes >= self._bytes_due:
            self._bytes_due = self._bytes_max
            self._flush_due.set()
        elif self._entries >= self._entries_max or self._seconds >= APPLIED_SECONDS_MAX:
            self._flush_due.set()

    def note_installed(self) -> None:
        """Reset the counts, because a snapshot that is already durable has replaced the state."""
        self._reset_counts()
        self.wake_deletion_if_pending()

    def _reset_counts(self) -> None:
        self._entries = 0
        self._bytes = 0
        self._seconds = 0.0

    async def run_flushes(self, compact_log: Callable[[Index], Awaitable[None]]) -> None:
        """Flush the store and compact the log until the node stops. An error of the flush ends the process."""
        while True:
            await self._flush_due.wait()
            self._flush_due.clear()
            self._reset_counts()
            index = await self._store.flush()
            await compact_log(index)
            log.info("flushed the state and compacted the log", index=index)

    async def run_deletions(self) -> None:
        """Delete the rows of revoked leases and of pruned history, until the node stops."""
        while True:
            await self._deletion_due.wait()
            self._deletion_due.clear()
            if self._lease_sweeper.pending:
                await self._lease_sweeper.run()
            if self._history_deleter.pending:
                with COMPACTIONS.time():
                    await self._history_deleter.run()
                self.compacted_at = time.time()
            # Run again if work is left, since the two may have been waiting for each other.
            self.wake_deletion_if_pending()


@final
class Machine(StateMachine):
    """Adapts the applier and the snapshots to the StateMachine interface of the Raft node."""

    def __init__(
        self,
        applier: Applier,
        housekeeper: Housekeeper,
        snapshots: Snapshots,
        now: Callable[[], float],
        cpu_clock: Clock,
    ) -> None:
        """`now` returns monotonic seconds, and `cpu_clock` the nanoseconds for which this process has computed."""
        self._now = now
        self._cpu_clock = cpu_clock
        self._applier = applier
        self._housekeeper = housekeeper
        self._snapshots = snapshots
        self.slow_seconds = math.inf
        self.on_slow: Callable[[list[Entry], float], None] = lambda entries, seconds: None  # it must not raise

    @property
    def applied_index(self) -> Index:
        return self._applier.applied_index

    async def apply(self, entries: list[Entry]) -> None:
        began = self._now()
        cpu_before = self._cpu_clock()
        try:
            await self._applier.apply(list(entries))
        except OSError, StoreError:
            raise  # the disk is at fault, not the entry
        except Exception as error:
            error.add_note(f"while applying log entry {self._applier.current_index}: see {RECOVERY_PAGE}")
            raise
        seconds = self._now() - began
        APPLIES.observe(seconds)
        if seconds > self.slow_seconds:
            self.on_slow(entries, seconds)
        cpu_seconds = (self._cpu_clock() - cpu_before) / 1e9
        self._housekeeper.note_applied(entries, cpu_seconds)
        self._snapshots.discard_outdated_partial(self._applier.applied_index)

    async def take_snapshot(self) -> SnapshotReader:
        return await self._snapshots.take()

    def incoming(self) -> SnapshotWriter:
        return self._snapshots.incoming()

    async def install_snapshot(self, snapshot: ReceivedSnapshot) -> None:
        await self._snapshots.install(snapshot)
        self._housekeeper.note_installed()


def read_configuration(data: bytes) -> tuple[bool, bytes]:
    """Decode a configuration entry for the applier: whether the configuration is joint, and its context."""
    configuration, context = decode_configuration(data)
    return bool(configuration.voters_outgoing), context

"""How far the shipped log reaches, and how far it lags behind this member's writes.

The lag counts what the files at the destination can restore, not what was uploaded. If they reach entry 150, and entry
151 was written 5 s ago, the lag is 5 s. In an idle cluster it is 0, however old the last file is.

The *chain* is the newest backup of the whole state with the *parts*, or files of entries, after it. An entry is
*shipped* once it needs no more uploading, but *restorable* only if the chain reaches it without a gap.

Entries have *log times*, and shipped files have *cluster times*. The latter are lower if an operator has set the
cluster's clock back. Both are in nanoseconds.

A member that cannot list the destination continues the lag that it last knew. A note in its data directory carries that
lag across a restart.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, final

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.fsync import replace_durably
from kvstore.operations.backup.complete.timeline import started_at
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.destinations import Destination
from kvstore.operations.recovery.parts import applied_entries
from kvstore.operations.recovery.replay import entry_time
from kvstore.operations.recovery.writer import TimelineWriter
from kvstore.store.data.layout import LAG_FILE
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from raft.storage.base import LogStorage

STALE_SECONDS: Final = 60.0  # a longer lag counts as stale; the alert KvstoreLogShippingLags uses the same limit
# The smallest lag that is reported while some write cannot be restored. A lag of 0 means that every write can be.
LAG_SECONDS_MIN: Final = 0.001
NOTE_SECONDS: Final = 5.0  # a longer lag is noted on disk; healthy shipping stays below it
NOTE_POLL_SECONDS: Final = 1.0


class _NextWrite(NamedTuple):
    """The first write after a log index."""

    after_index: int
    log_time: int


_NOTHING_CACHED: Final = _NextWrite(after_index=0, log_time=0)  # log indexes begin at 1


@final
class ShippingProgress:
    def __init__(self, replica: Replica, storage: LogStorage, destination: Destination) -> None:
        self._replica = replica
        self._storage = storage
        self._destination = destination
        self._note_path = replica.config.data_dir / LAG_FILE
        self._noted_time = self._read_note()  # when the noted lag began, by the wall clock; 0 if there is no note
        noted_lag = max(replica.wall_clock() - self._noted_time, 0) / 1e9 if self._noted_time else 0.0
        self._lags_since = replica.now() - noted_lag  # when the last known lag began
        self.coverage: Coverage | None = None  # the listed files; None until the cluster has a shipped log
        self.writer: TimelineWriter | None = None  # set while this member is the one that ships
        self._cached_write = _NOTHING_CACHED  # saves reading the Raft log again while shipping is stuck

    def track(self, coverage: Coverage | None) -> None:
        """Switch to another shipped log."""
        self.coverage = coverage
        self._cached_write = _NOTHING_CACHED

    @property
    def shipped_index(self) -> int:
        """The log index after which entries may still have to be shipped."""
        if self.writer is not None:
            return self.writer.shipped_index
        if self.coverage is not None:
            return self.coverage.chain.next_part_after
        return 0

    @property
    def restorable_time(self) -> int:
        """The cluster time of the newest state that can be restored, or 0 if none is known."""
        if self.coverage is None or self.coverage.chain.last_restorable_file is None:
            return 0
        return self.coverage.chain.last_restorable_file.time

    def lag_seconds(self) -> float:
        """Return the age of the oldest applied write that cannot be restored, or 0 if there is none.

        If the destination has never been listed, or may be an empty mount point ("unconfirmed"), the last known lag
        keeps growing. If a listing is overdue, the lag is at least the age of the last one.
        """
        replica = self._replica
        coverage = self.coverage
        if self._destination.is_unconfirmed or coverage is None or coverage.listed_at is None:
            return replica.now() - self._lags_since  # nothing is known to be restorable

        lag = 0.0
        since = self._unrestorable_since(coverage)
        if since is not None:
            lag = max((replica.log_time() - since) / 1e9, LAG_SECONDS_MIN)

        unlisted_seconds = replica.now() - coverage.listed_at
        listing_interval = coverage.listing_seconds
        is_listing_overdue = unlisted_seconds > max(STALE_SECONDS, 2 * listing_interval)
        if is_listing_overdue:
            return max(lag, unlisted_seconds)  # the files may have been lost at any time since the last listing
        return lag

    async def keep_note(self) -> None:
        """Keep the note of the lag up to date, until cancelled."""
        replica = self._replica
        while True:
            lag = self.lag_seconds()
            self._lags_since = replica.now() - lag
            time = replica.wall_clock() - int(lag * 1e9) if lag > NOTE_SECONDS else 0
            if abs(time - self._noted_time) > NOTE_SECONDS * 1e9:
                with suppress(OSError):  # the next poll tries again
                    await in_daemon_thread(partial(self._write_note, time))
                    self._noted_time = time
            await asyncio.sleep(NOTE_POLL_SECONDS)

    def _read_note(self) -> int:
        try:
            return int(self._note_path.read_text(encoding="utf-8"))
        except OSError, ValueError:
            return 0

    def _write_note(self, time: int) -> None:
        if time:
            replace_durably(self._note_path, f"{time}\n")
        else:
            self._note_path.unlink(missing_ok=True)

    def _unrestorable_since(self, coverage: Coverage) -> int | None:
        """Return the log time of the oldest write that cannot be restored, or None if there is none."""
        last_file = coverage.chain.last_restorable_file
        if last_file is None:  # count from the beginning of the shipped log
            return self._to_log_time(started_at(coverage.timeline.name))
        restorable_index = coverage.chain.restorable_index
        if self.writer is not None:
            # A new backup can be ahead of the parts. The points in time before it still wait for their entries.
            restorable_index = min(restorable_index, self.writer.shipped_index)
        if restorable_index >= self._replica.store.applied_index:
            return None
        return self._first_write_time_after(restorable_index, last_file.time)

    def _first_write_time_after(self, index: int, last_file_time: int) -> int | None:
        if self._cached_write.after_index == index:
            return self._cached_write.log_time

        store = self._replica.store
        entries = applied_entries(self._storage, store, index + 1, store.applied_index)
        if not entries:  # the Raft log no longer has them, so the last restorable state is the best estimate
            return self._to_log_time(last_file_time)
        for entry in entries:
            log_time = entry_time(entry)
            if log_time:  # an entry without requests has no time
                self._cached_write = _NextWrite(index, log_time)
                return log_time
        return None

    def _to_log_time(self, cluster_time: int) -> int:
        clock_correction = read_offset(self._replica.store)
        return cluster_time + clock_correction


def is_stale(lag_seconds: float) -> bool:
    return lag_seconds > STALE_SECONDS

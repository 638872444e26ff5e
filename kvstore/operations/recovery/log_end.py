"""Decides whether a restore may succeed although the shipped log ran out before its target.

A cluster regularly writes its time and its last entry to a *heartbeat* file. If the last shipped entry is from 12:00,
and a heartbeat of 12:30 names that entry, the cluster was idle and the log is complete up to 12:30. If the heartbeat
names a later entry, the log is complete only up to 12:00. Times are in nanoseconds.
"""

from typing import Final, NamedTuple, final

from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.catalog import Summary
from kvstore.operations.backup.complete.timeline import PARTS
from kvstore.operations.recovery.restore import RestoreError
from kvstore.store.state.mvcc.history.records import last_time
from kvstore.store.state.mvcc.store import MvccStore

NS_PER_SECOND: Final = 10**9
# A working shipper may be this far behind. So a target time is still accepted if it is at most this long after the end
# of the shipped log.
LOSS_SECONDS: Final = 10


class _GapEnd(NamedTuple):
    last_missing_index: int
    next_file_time: int


@final
class LogEnd:
    """Compares a store, on which all reachable entries have been replayed, with the listing of the shipped log."""

    def __init__(self, listing: Summary, store: MvccStore) -> None:
        self._listing = listing
        self._bucket = listing.timeline.bucket
        self._heartbeat = listing.alive
        self._index = store.applied_index
        self._time = last_time(store)
        self._state_text = f"{shown_ns(self._time)} (revision {store.current_revision})"

    def check(self, target_revision: int | None, target_time: int | None) -> list[str]:
        """Raise RestoreError if the target was clearly missed. Return warnings if writes may be missing."""
        self._check_no_gap()
        if target_revision is not None:
            raise RestoreError(
                f"the log in {self._bucket.location} ends at {self._state_text}, before revision {target_revision}"
            )
        if target_time is not None:
            self._check_nearly_reaches(target_time)
            is_complete = target_time <= self._complete_until
        else:
            is_complete = not self._lost_entries
        return [] if is_complete else [self._incomplete_text()]

    def _check_no_gap(self) -> None:
        """Any file beyond the replayed entries proves that there is a gap, which ends at the first such file."""
        gap_ends = [_GapEnd(part.first - 1, part.time) for part in self._listing.parts if part.last > self._index]
        gap_ends += [_GapEnd(base.last, base.time) for base in self._listing.bases if base.last > self._index]
        if gap_ends:
            end = min(gap_ends)
            raise RestoreError(
                f"entries {self._index + 1} to {end.last_missing_index} are missing from {self._bucket.url(PARTS)}, "
                f"between {self._state_text} and {shown_ns(end.next_file_time)}; "
                f"`--from {self._bucket.location} --before-index {self._index + 1}` restores everything before them"
            )

    def _check_nearly_reaches(self, time: int) -> None:
        if not self._heartbeat.time:
            return  # earlier releases wrote no heartbeat, so their log may end early only because the cluster was idle
        if time > self._complete_until + LOSS_SECONDS * NS_PER_SECOND:
            advice = f"`--from {self._bucket.location} --at latest` restores that state"
            raise RestoreError(f"{self._incomplete_text()}; {advice}")

    @property
    def _lost_entries(self) -> int:
        return max(self._heartbeat.entry - self._index, 0)

    @property
    def _complete_until(self) -> int:
        return self._time if self._lost_entries else max(self._time, self._heartbeat.time)

    def _incomplete_text(self) -> str:
        text = f"the log in {self._bucket.location} is complete only up to {shown_ns(self._complete_until)}"
        if self._lost_entries:
            heartbeat_time = shown_ns(self._heartbeat.time)
            text += f", and lacks at least {self._lost_entries} entries that the cluster had at {heartbeat_time}"
        return text

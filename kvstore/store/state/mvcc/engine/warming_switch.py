"""Decides when *warming*, which reads rows into the caches in threads, is worth its cost.

Warming slows all reads down, so it is normally off. Two totals are kept for each second:

    the time that the event loop waits for the disk   turns warming on
    the disk blocks that the warming threads read     keep it on, since the event loop then no longer waits

Warming turns off once neither total has reached its threshold for _ACTIVE_SECONDS.
"""

from typing import Final, final

_ACTIVE_SECONDS: Final = 2.0

_WAITED_SECONDS_MIN: Final = 0.02
# Disk waits shorter than _FAST_DISK_SECONDS count with a weight of _FAST_DISK_WEIGHT. They do not delay other calls,
# and they cost less than warming unless they are very frequent.
_FAST_DISK_SECONDS: Final = 0.001
_FAST_DISK_WEIGHT: Final = 0.1

_EXCESS_BLOCKS_MIN: Final = 128  # blocks have 512 bytes, so this is about ten rows
_TOLERATED_BLOCKS_PER_ROW: Final = 2  # one page per four rows, which the event loop may as well read itself


@final
class WarmingSwitch:
    """Several threads use this without a lock. A lost update only changes when warming starts or stops."""

    def __init__(self) -> None:
        self.active_until = 0.0
        # The totals of the second that ends at `_window_end`.
        self._window_end = 0.0
        self._waited_seconds = 0.0
        self._excess_blocks = 0

    def note_disk_wait(self, seconds: float, now: float) -> None:
        weight = _FAST_DISK_WEIGHT if seconds < _FAST_DISK_SECONDS else 1
        self._add(now, waited_seconds=seconds * weight)

    def note_warmed(self, rows: int, blocks_read: int, now: float) -> None:
        """Count a thread's work. Rows that were cached have a negative excess, which offsets other reads."""
        self._add(now, excess_blocks=blocks_read - _TOLERATED_BLOCKS_PER_ROW * rows)

    def _add(self, now: float, *, waited_seconds: float = 0.0, excess_blocks: int = 0) -> None:
        if now >= self._window_end:
            self._waited_seconds = 0.0
            self._excess_blocks = 0
            self._window_end = now + 1
        self._waited_seconds += waited_seconds
        self._excess_blocks += excess_blocks
        if self._waited_seconds >= _WAITED_SECONDS_MIN or self._excess_blocks >= _EXCESS_BLOCKS_MIN:
            self.active_until = now + _ACTIVE_SECONDS

"""Paces periodic jobs. Waking an idle process costs more than most jobs do, so they run together, and seldom.

A *beat* of an interval is a multiple of it on the event loop's clock. Jobs that run every 0.25, 0.5 and 1 s on their
beats wake the process four times a second in all.
"""

import asyncio
import math
from typing import Final, final

_EARLY_SHARE: Final = 0.01  # a timer that has fired slightly early must not be set for the same beat again


def seconds_to_beat(interval: float) -> float:
    if not interval:
        return 0
    margin = _EARLY_SHARE * interval
    return interval + margin - (asyncio.get_running_loop().time() + margin) % interval


@final
class Changes:
    """Tells the paused jobs that entries were applied, a snapshot was installed, or the leadership has changed."""

    def __init__(self) -> None:
        self.unaware: list[Pause] = []  # the jobs that have seen no change since their last step began

    def notify(self) -> None:
        while self.unaware:
            self.unaware.pop().on_change()


@final
class Pause:
    """The pause between the steps of one job. A change during a step counts as one during the following pause."""

    def __init__(self, changes: Changes | None, wakeup: asyncio.Event | None = None) -> None:
        """Without `changes`, every pause assumes a change. Setting `wakeup` ends a pause at once."""
        self._changes = changes
        self._wakeup = asyncio.Event() if wakeup is None else wakeup
        self._has_changed = True
        self._interval: float | None = None  # None during a step
        self._timers: list[asyncio.TimerHandle] = []

    async def wait(self, interval: float, quiet_interval: float) -> None:
        """Wait for the first beat of `interval` after a change, or else for the next beat of `quiet_interval`.

        `quiet_interval` is infinite if only a change can give the job work.
        """
        self._interval = interval
        self._set_timer(interval if self._has_changed else quiet_interval)
        try:
            await self._wakeup.wait()
        finally:
            self._interval = None
            while self._timers:
                self._timers.pop().cancel()
        self._wakeup.clear()
        if self._has_changed and self._changes is not None:
            self._has_changed = False
            self._changes.unaware.append(self)

    def on_change(self) -> None:
        self._has_changed = True
        if self._interval is not None:
            self._set_timer(self._interval)

    def _set_timer(self, interval: float) -> None:
        if interval < math.inf:
            self._timers.append(asyncio.get_running_loop().call_later(seconds_to_beat(interval), self._wakeup.set))

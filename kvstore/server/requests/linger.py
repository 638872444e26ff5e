"""Company: makes the next batch wait a moment for the clients that have just been answered.

Clients that ask again as soon as they are answered fall into two groups that take turns: while the entry of one group
is on its way, the other group gathers. So each entry carries only half of the requests, but costs nearly as much as one
with all of them. Therefore, once clients have been answered, the next entry waits a short time until nearly as many
requests have come. With 50 clients that makes 19,500 puts/s instead of 15,000, and each is answered sooner. Read rounds
and keep-alives do the same.

Some clients do not ask again. After a wait in vain the next batch leaves at once; after a second one the next two do,
then four, and so on.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

WAIT_SECONDS: Final = 0.003  # about as long as an entry takes on a fast disk; uvloop's timers may be 1 ms early
FEW: Final = 4  # for more clients the wait is twice as long: on a slow machine it would end just before they are back
ENOUGH: Final = 100  # requests, beside which the batch itself costs little
VAIN_MAX: Final = 64  # the most batches that leave at once before another wait is tried
Later = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


@final
class Company:
    def __init__(self, later: Later, wake: Callable[[], None]) -> None:
        """later: the event loop's call_later. wake: called when a wait ends in vain."""
        self._later = later
        self._wake = wake
        self._wanted = 0  # how many requests the next batch waits for
        self._timer: asyncio.TimerHandle | None = None
        self._skips = 0  # how many more batches leave at once
        self._vain = 1  # how many will do so after the next wait in vain

    def answered(self, count: int, waiting: int) -> None:
        """`count` requests have been answered, and `waiting` new ones are here already."""
        if self._timer is not None or count + waiting < 2:  # a single client need not wait for others
            return
        if self._skips:
            self._skips -= 1
            return
        self._wanted = min(waiting + count - count // 4, ENOUGH)  # some may have left or do something else now
        self._timer = self._later(WAIT_SECONDS * (2 if count > FEW else 1), self._give_up)

    def is_expected(self, waiting: int) -> bool:
        """Whether a batch with so many requests should wait for more."""
        if waiting < self._wanted:
            return True
        if self._timer is not None:
            self._stop()
            self._vain = 1
        return False

    def has_come(self, waiting: int) -> bool:
        """Whether the requests that the batch waited for are here now."""
        return 0 < self._wanted <= waiting

    def _give_up(self) -> None:
        self._stop()
        self._skips = self._vain
        self._vain = min(2 * self._vain, VAIN_MAX)
        self._wake()

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._wanted = 0

"""Batch linger: delays the next batch briefly for the clients that have just received a response.

Clients that send a new request as soon as they get a response fall into two alternating groups: while the entry of one
group is in flight, the requests of the other group queue up. Each entry then carries only half of the requests, but
costs nearly as much as an entry with all of them. Therefore, after responses have been sent, the next entry lingers
until nearly as many new requests have arrived. With 50 clients this yields 19,500 puts/s instead of 15,000, at a lower
latency. Read rounds and keep-alives linger in the same way.

Some clients do not send another request. After a wait that times out, the next batch is sent at once; after a second
such wait the next two are, then four, and so on.

With pipelining, which means that several entries may be in flight, only a batch of more than FEW responses starts a
wait. Otherwise, requests from independent clients that arrive at a steady rate would make every wait succeed. No wait
would then ever be skipped, and those requests would keep delaying each other.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

WAIT_SECONDS: Final = 0.003  # about as long as an entry takes on a fast disk; uvloop's timers may be 1 ms early
# With more clients than this, the wait is doubled. Otherwise, their requests would arrive too late on a slow machine.
FEW: Final = 4
ENOUGH: Final = 100  # a batch this large never waits, since more requests would save little
SKIPPED_WAITS_MAX: Final = 64  # maximum number of consecutive batches that skip the wait
Later = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


@final
class BatchLinger:
    def __init__(self, later: Later, wake: Callable[[], None]) -> None:
        """later: the event loop's call_later. wake: called when a wait times out."""
        self._later = later
        self._wake = wake
        self._target = 0  # how many requests the next batch waits for; 0 while it does not wait
        self._timer: asyncio.TimerHandle | None = None
        self._skips = 0  # how many more batches are sent without waiting
        self._next_skips = 1  # how many batches will skip the wait if the next wait times out

    def answered(self, count: int, waiting: int, is_pipelining: bool = False) -> None:
        """Start a wait after `count` responses were sent, with `waiting` new requests already queued."""
        if self._timer is not None or count + waiting < 2:  # a single client need not wait for others
            return
        if is_pipelining and count <= FEW:
            return
        if self._skips:
            self._skips -= 1
            return

        # Wait for only three quarters of the clients that got a response, because some will send no further request.
        self._target = min(waiting + count - count // 4, ENOUGH)
        seconds = 2 * WAIT_SECONDS if count > FEW else WAIT_SECONDS
        self._timer = self._later(seconds, self._give_up)

    def should_wait(self, waiting: int) -> bool:
        """Whether a batch with `waiting` requests should wait for more. If not, the wait ends as a success."""
        if waiting < self._target:
            return True
        if self._timer is not None:
            self._stop()
            self._next_skips = 1
        return False

    def is_filled(self, waiting: int) -> bool:
        """Whether as many requests have arrived as the batch is waiting for."""
        return 0 < self._target <= waiting

    def _give_up(self) -> None:
        self._stop()
        self._skips = self._next_skips
        self._next_skips = min(2 * self._next_skips, SKIPPED_WAITS_MAX)
        self._wake()

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._target = 0

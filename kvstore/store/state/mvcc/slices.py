"""Splits long work into time slices, so that the event loop can do other things in between.

Ranges, counts, hashes and big deletes would hold the loop for seconds (merely iterating over a million keys takes 0.3
s), and a leader that sends no heartbeat for an election timeout is replaced. So such work checks its Budget after each
small step, and pauses when the slice is used up. Other work may safely run in every pause, because long reads use a
view, and a long write is invisible until it is complete.

A small call needs about ten iterations of the event loop, and waits for every slice that runs in them. So reads have
short slices, and only one read resumes per iteration. Ten long reads then delay the small call no more than one does.

The clock only decides when to pause; no result depends on it.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Final, final

Clock = Callable[[], int]  # nanoseconds, monotonic

MONOTONIC: Final[Clock] = time.monotonic_ns
SLICE_NS: Final = 5_000_000
READ_SLICE_NS: Final = 2_000_000
BACKUP_SLICE_NS: Final = 3_000_000
BACKUP_REST: Final = 0.5  # pause length as a multiple of the slice; leaves a third of the time to other work
BACKGROUND_SLICE_NS: Final = 2_000_000
BACKGROUND_REST: Final = 1  # a pause as long as the slice limits the work to half a core
_STALL_SECONDS: Final = 0.002
_IDLE_NS: Final = 50_000  # an iteration of the event loop that is this short has served no call


@final
class Budget:
    """A time budget that limits how long a piece of work may block the event loop."""

    __slots__ = ("_clock", "_deadline", "_is_eager", "_queue", "_rest_seconds", "_slice_ns")

    def __init__(
        self, clock: Clock, slice_ns: int, rest: float = 0, queue: asyncio.Lock | None = None, *, is_eager: bool = False
    ) -> None:
        """`rest` is the length of a pause, as a multiple of the slice. With 0, a pause lasts one loop iteration.

        Among the budgets that share the lock `queue`, at most one resumes in each iteration of the event loop.
        Work that `is_eager` rests only while the loop has something else to do.
        """
        self._is_eager = is_eager
        self._queue = queue
        self._clock = clock
        self._slice_ns = slice_ns
        self._rest_seconds = rest * slice_ns / 1e9
        self._deadline = clock() + slice_ns

    def spent(self) -> bool:
        return self._clock() >= self._deadline

    async def pause(self) -> None:
        """Let others run, then begin a new slice."""
        if not (self._is_eager and await self._is_loop_idle()):
            async with self._queue or nullcontext():
                await asyncio.sleep(self._rest_seconds)
        self._deadline = self._clock() + self._slice_ns

    async def _is_loop_idle(self) -> bool:
        began = self._clock()
        await asyncio.sleep(0)
        return self._clock() - began < _IDLE_NS

    async def pause_if_spent(self) -> None:
        if self._clock() >= self._deadline:
            await self.pause()

    async def stall(self) -> None:
        """Wait a little, so that the engine's background threads can catch up."""
        await asyncio.sleep(_STALL_SECONDS)
        self._deadline = self._clock() + self._slice_ns


async def in_thread[T](work: Callable[[], T]) -> T:
    """Run blocking work, which must release the GIL, in a thread.

    A thread cannot be cancelled. A cancelled caller therefore still waits for the thread, so that it does not go on to
    close something that the thread is using.
    """
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    finally:
        await asyncio.wait([running])

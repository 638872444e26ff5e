"""Long work in slices, so that the event loop can do other things in between.

Ranges, counts, hashes and big deletes would hold the loop for seconds (only iterating over a million keys takes 0.3 s),
and a leader that sends no heartbeat for an election timeout is replaced. So such work checks its Budget after each
small step, and pauses when the slice is used up. Other work may run in every pause, because long reads use a view, and
nobody sees a long write before it is complete.

A small call needs about ten turns of the loop, and waits for every slice that runs in them. So the slices of reads are
short, and reads queue for their next one: the call waits no longer beside ten long reads than beside one.

The clock only decides when to pause; no result depends on it.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Final, TypeVar, final

T = TypeVar("T")

Clock = Callable[[], int]  # nanoseconds, monotonic

MONOTONIC: Final[Clock] = time.monotonic_ns
SLICE_NS: Final = 5_000_000
READ_SLICE_NS: Final = 2_000_000
BACKUP_SLICE_NS: Final = 3_000_000
BACKUP_REST: Final = 0.5  # the pause as a multiple of the slice, which leaves the work two thirds of a core
BACKGROUND_SLICE_NS: Final = 2_000_000
BACKGROUND_REST: Final = 1  # the pause is as long as the slice, which leaves the work half a core
_STALL_SECONDS: Final = 0.002


@final
class Budget:
    """How long a piece of work may hold the event loop."""

    __slots__ = ("_clock", "_deadline", "_queue", "_rest_seconds", "_slice_ns")

    def __init__(self, clock: Clock, slice_ns: int, rest: float = 0, queue: asyncio.Lock | None = None) -> None:
        """rest: the length of a pause, as a multiple of the slice. With 0, a pause lasts one turn of the loop.

        queue: among the budgets that share this lock, at most one resumes in each turn of the loop.
        """
        self._queue = queue
        self._clock = clock
        self._slice_ns = slice_ns
        self._rest_seconds = rest * slice_ns / 1e9
        self._deadline = clock() + slice_ns

    def spent(self) -> bool:
        return self._clock() >= self._deadline

    async def pause(self) -> None:
        """Let others run, then begin a new slice."""
        async with self._queue or nullcontext():
            await asyncio.sleep(self._rest_seconds)
        self._deadline = self._clock() + self._slice_ns

    async def pause_if_spent(self) -> None:
        if self._clock() >= self._deadline:
            await self.pause()

    async def stall(self) -> None:
        """Wait a little, so that the engine's background threads can catch up."""
        await asyncio.sleep(_STALL_SECONDS)
        self._deadline = self._clock() + self._slice_ns


async def in_thread(work: Callable[[], T]) -> T:
    """Run blocking work, which must release the GIL, in a thread.

    A thread cannot be cancelled. So a cancelled caller still waits for the thread, since the caller may go on to close
    what the work uses.
    """
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    finally:
        await asyncio.wait([running])

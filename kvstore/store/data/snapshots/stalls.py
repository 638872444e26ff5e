"""Gives each disk step of a copy a deadline. While one hangs, the leader's log grows and other copies wait."""

import asyncio
from collections.abc import Awaitable
from typing import Final, final

from raft.snapshot import SnapshotArrival, SnapshotFailed

STALL_SECONDS: Final = 180


async def unless_stalled[T](step: Awaitable[T], owner: str = "receiver") -> T:
    """Return the step's result, or raise SnapshotFailed. `asyncio.timeout` would wait for a cleanup that hangs too."""
    running = asyncio.ensure_future(step)
    try:
        await asyncio.wait([running], timeout=STALL_SECONDS)
        if not running.done():
            raise SnapshotFailed(f"the {owner}'s disk has not responded for {STALL_SECONDS} s")
        return running.result()
    finally:
        running.cancel()


@final
class TimedArrival(SnapshotArrival):
    """Fails a transfer if one of its steps stalls."""

    def __init__(self, arrival: SnapshotArrival) -> None:
        self.offsets = arrival.offsets
        self._arrival = arrival

    async def write(self, file: int, offset: int, data: bytes) -> None:
        await unless_stalled(self._arrival.write(file, offset, data))

    async def finish(self) -> None:
        await unless_stalled(self._arrival.finish())

    def abandon(self) -> None:
        self._arrival.abandon()

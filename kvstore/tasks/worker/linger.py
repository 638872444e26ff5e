"""Lets short attempts that were assigned together report together, so that they need only one request and log entry."""

import asyncio
import time
from typing import Final, final

LINGER_SECONDS: Final = 0.005  # from the assignment, so an attempt that takes longer never waits


@final
class ReportLinger:
    """The attempts of one message from the cluster."""

    def __init__(self) -> None:
        self.running = 0  # the attempts that have no outcome yet
        self._until = time.monotonic() + LINGER_SECONDS
        self._over: asyncio.Event | None = None

    async def finished(self) -> None:
        """Note that an attempt has its outcome, and wait briefly for those of the others."""
        self.running -= 1
        if not self.running:
            if self._over is not None:
                self._over.set()
        elif (left := self._until - time.monotonic()) > 0:
            if self._over is None:
                self._over = asyncio.Event()
                asyncio.get_running_loop().call_later(left, self._over.set)
            await self._over.wait()

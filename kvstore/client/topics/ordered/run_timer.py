"""Limits how long an ordered subscriber may take to handle one change."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import final

from kvstore.client.types import Change


@final
class RunTimer:
    """A timer that can be stopped only until it expires. From then on, its handler runs to the end."""

    def __init__(self, seconds: float) -> None:
        """seconds: the subscription's `run_timeout`, or 0 if it has none."""
        self.seconds = seconds
        self.is_enabled = seconds != 0
        self.sleeping_task: asyncio.Task[None] | None = None  # the timer's task while it sleeps
        self.handler_task: asyncio.Task[None] | None = None  # the same task once it has begun to run the handler

    def start(self, change: Change, on_expiry: Callable[[Change], Awaitable[None]]) -> None:
        self.sleeping_task = asyncio.create_task(self._run(change, on_expiry))

    def stop(self) -> None:
        if self.sleeping_task is not None:
            self.sleeping_task.cancel()
            self.sleeping_task = None

    async def _run(self, change: Change, on_expiry: Callable[[Change], Awaitable[None]]) -> None:
        await asyncio.sleep(self.seconds)
        self.handler_task = self.sleeping_task
        self.sleeping_task = None
        await on_expiry(change)

"""Background tasks that belong to one component and are cancelled with it, and a timed wait for an event."""

import asyncio
from collections.abc import Coroutine
from typing import Any, final


@final
class Background:
    def __init__(self) -> None:
        # The loop holds tasks only weakly, so keep them here. A dict preserves order, for repeatable simulations.
        self._running: dict[asyncio.Task[None], None] = {}

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._running[task] = None
        task.add_done_callback(self._running.pop)
        return task

    async def stop(self, grace_seconds: float = 0) -> None:
        """Cancel the tasks that still run after `grace_seconds`, and wait until they have ended."""
        if grace_seconds and self._running:
            await asyncio.wait(self._running, timeout=grace_seconds)
        for task in list(self._running):
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


async def is_set_within(event: asyncio.Event, seconds: float) -> bool:
    """Wait for the event, and return False if the wait times out."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False

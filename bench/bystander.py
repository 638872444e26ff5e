"""A bystander: a client that makes small calls one after another, and notes how long the slowest one has taken."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from bench.channel import dial

CALL_SECONDS = 120.0


@asynccontextmanager
async def bystander(url: str, path: str, message: Callable[[], bytes], pause: float) -> AsyncIterator[list[float]]:
    """Call a member while the block runs, at most once in `pause` seconds. Yields the durations of the calls."""
    channel = await dial(url, None)
    durations: list[float] = []
    is_done = False

    async def call() -> None:
        while not is_done:
            began = time.monotonic()
            await channel.ask(path, message(), CALL_SECONDS)
            durations.append(time.monotonic() - began)
            await asyncio.sleep(max(0, began + pause - time.monotonic()))

    calling = asyncio.create_task(call())
    try:
        yield durations
        is_done = True
        await calling
    finally:
        calling.cancel()
        await channel.close()

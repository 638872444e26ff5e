"""Keeps a slow stream of the history from looking like a dead member.

A filter may skip millions of changes before it finds the next match. Meanwhile the client gets empty responses.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

HEARTBEAT_SECONDS: Final = 1.0  # maximum time between two responses of a stream


async def with_heartbeats[T](source: AsyncGenerator[T]) -> AsyncGenerator[T | None]:
    """Yield the items of `source`, and None whenever `source` has been silent for HEARTBEAT_SECONDS."""
    next_item: asyncio.Task[T | None] | None = None
    try:
        while True:
            next_item = asyncio.create_task(_next_or_none(source))
            while not await _finishes_within(next_item, HEARTBEAT_SECONDS):
                yield None
            item = next_item.result()
            if item is None:  # `source` is exhausted
                return
            yield item
    finally:
        if next_item is not None:
            next_item.cancel()
            await asyncio.gather(next_item, return_exceptions=True)
        await source.aclose()


async def _finishes_within[T](task: asyncio.Task[T], seconds: float) -> bool:
    finished, _ = await asyncio.wait([task], timeout=seconds)
    return bool(finished)


async def _next_or_none[T](source: AsyncGenerator[T]) -> T | None:
    return await anext(source, None)


async def limited_with_heartbeats[T](
    source: AsyncGenerator[list[T]], limit: int
) -> AsyncGenerator[tuple[list[T], bool]]:
    """Yield (items, is_truncated) for each batch, stopping after `limit` items in total (0: no limit).

    An empty batch is a heartbeat.
    """
    remaining = limit
    async with aclosing(with_heartbeats(source)) as batches:
        async for batch in batches:
            items = batch or []
            if limit > 0 and len(items) > remaining:
                yield items[:remaining], True
                return
            remaining -= len(items)
            yield items, False

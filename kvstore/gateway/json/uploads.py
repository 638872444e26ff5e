"""Keeps the JSON gateway within the member's memory budget for incomplete requests (common/memory_budget.py)."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import UPLOAD_DROPPED


async def next_chunk(
    chunks: AsyncIterator[bytes], budget: ResponseBudget, held_bytes: int, discard: Callable[[], None]
) -> bytes | None:
    """Return the next chunk, or None after the last. `held_bytes` count against the budget during the wait.

    If other uploads need that memory, this calls `discard` and raises KvError.
    """
    if not held_bytes:
        return await anext(chunks, None)
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:

            def abort() -> None:
                discard()
                timeout.reschedule(0)

            upload = Backlog(budget, abort)
            try:
                upload.hold(held_bytes)
                chunk = await anext(chunks, None)
                if upload.size:  # a chunk may arrive between the drop and the timeout
                    return chunk
            finally:
                upload.close()
    raise UPLOAD_DROPPED.fresh()

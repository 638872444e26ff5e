"""Protects the compensation of a strict workflow from a cancellation."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

R = TypeVar("R")


async def finish(coroutine: Coroutine[Any, Any, R]) -> R:
    """Run the coroutine to its end in a strict workflow, and return its result or raise its error.

    A cancellation or a timeout that arrives meanwhile is raised afterwards, unless the coroutine has failed.
    """
    task = asyncio.create_task(coroutine)
    try:
        return await asyncio.shield(task)
    finally:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task])
        task.result()

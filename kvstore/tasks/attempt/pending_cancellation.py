"""Keeps a cancellation that a user's coroutine leaves pending away from the code that stores its outcome."""

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from typing import final


@final
class DropPendingCancellation(AbstractAsyncContextManager[object]):
    """A `TaskGroup` that fails in a cancelled task cancels that task again, which takes effect at its next `await`."""

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        task = asyncio.current_task() if error is None or isinstance(error, Exception) else None
        if task is not None and task.cancelling():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)

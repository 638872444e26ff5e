"""The threads behind `asyncio.to_thread` in `kvstore worker`."""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final, ParamSpec, TypeVar, final

P = ParamSpec("P")
T = TypeVar("T")

CALLS_MAX: Final = min(32, (os.cpu_count() or 1) + 4)  # as in asyncio's own executor
THREADS_MAX: Final = 1000


@final
class Threads(ThreadPoolExecutor):
    """A default executor whose limit counts only the calls that are still awaited.

    In asyncio's own, a few calls that hang after their attempts have timed out keep all later calls from starting.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(THREADS_MAX, "asyncio")
        self._loop = loop
        self._slots = asyncio.Semaphore(CALLS_MAX)

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(self._call(partial(function, *args, **kwargs)), self._loop)

    async def _call(self, function: Callable[[], T]) -> T:
        async with self._slots:
            return await asyncio.wrap_future(super().submit(function))

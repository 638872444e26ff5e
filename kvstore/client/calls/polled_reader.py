"""Reads the messages of a gRPC stream, while a timer regularly asks whether to give up waiting.

reader = PolledReader(call)
with reader.polling(0.25, should_give_up):
    message = await reader.read()  # raises TimeoutError once `should_give_up()` returns True
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, final


@final
class PolledReader:
    _timer: asyncio.TimerHandle  # the next poll, within `polling`

    def __init__(self, call: Any) -> None:
        self._call = call
        self._read_timeout: asyncio.Timeout | None = None  # set while a read waits

    async def read(self) -> Any:
        """Return the next message, or gRPC's EOF marker, which is falsy."""
        self._read_timeout = asyncio.timeout(None)
        try:
            async with self._read_timeout:
                return await self._call.read()
        finally:
            self._read_timeout = None

    @contextmanager
    def polling(self, interval: float, should_give_up: Callable[[], bool]) -> Iterator[None]:
        """Within the block, call `should_give_up` every `interval` seconds if a read is waiting."""
        self._schedule_poll(interval, should_give_up)
        try:
            yield
        finally:
            self._timer.cancel()

    def _schedule_poll(self, interval: float, should_give_up: Callable[[], bool]) -> None:
        self._timer = asyncio.get_running_loop().call_later(interval, self._poll, interval, should_give_up)

    def _poll(self, interval: float, should_give_up: Callable[[], bool]) -> None:
        self._schedule_poll(interval, should_give_up)
        if self._read_timeout is None or self._read_timeout.expired():
            return
        if should_give_up():
            self._read_timeout.reschedule(0)  # a time in the past, so the read raises TimeoutError

"""Reads the body of an HTTP request, and cancels the request's work when its client disconnects."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import final

from kvstore.common.memory_budget import ResponseBudget
from kvstore.operations.gateway.json.memory import next_chunk
from kvstore.operations.gateway.json.responses import Receive
from kvstore.rpc.wire.framing import PART_BYTES, too_large


class Disconnected(Exception):
    """The client has closed the connection."""


@final
class Body:
    """Reads the body of a request and detects when the client disconnects."""

    def __init__(self, receive: Receive, bytes_max: int) -> None:
        self._receive = receive
        self._bytes_max = bytes_max
        self._at_end = asyncio.Event()
        self._is_disconnected = False

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield chunks until the body is complete or the client disconnects."""
        while not self._at_end.is_set():
            message = await self._receive()
            if message["type"] == "http.disconnect":
                self._is_disconnected = True
                self._at_end.set()
                return
            if not message.get("more_body"):
                self._at_end.set()
            yield message.get("body", b"")

    async def whole(self, uploads: ResponseBudget) -> bytes:
        """Return the whole body. Raises KvError or Disconnected.

        While the body is incomplete, its received parts count against the memory budget `uploads`. If the budget needs
        that memory for other requests, it drops the parts, and this method raises KvError.
        """
        parts: list[bytes] = []
        size = 0
        buffered_bytes = 0
        chunks = self.chunks()
        while (chunk := await next_chunk(chunks, uploads, buffered_bytes, parts.clear)) is not None:
            parts.append(chunk)
            size += len(chunk)
            # A complete body no longer counts against the budget. PART_BYTES is Python's overhead for each part.
            buffered_bytes = 0 if self._at_end.is_set() else size + PART_BYTES * len(parts)
            if size > self._bytes_max:
                raise too_large(size, self._bytes_max)
        if self._is_disconnected:
            raise Disconnected
        return b"".join(parts)

    async def disconnect(self) -> None:
        """Wait until the client disconnects. Wait for the body to be read first, so as not to consume any of it."""
        await self._at_end.wait()
        while not self._is_disconnected:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                return


async def while_connected(work: Awaitable[None], until_gone: Callable[[], Awaitable[None]]) -> None:
    """Run `work`. If `until_gone` returns first, the client has disconnected: cancel `work`, and raise Disconnected."""
    working = asyncio.current_task()
    assert working is not None

    async def watch() -> None:
        await until_gone()
        working.cancel()

    watching = asyncio.create_task(watch())
    try:
        await work
    except asyncio.CancelledError:
        if watching.done() and not watching.cancelled() and not working.uncancel():  # nobody else has cancelled it
            raise Disconnected from None
        raise
    finally:
        watching.cancel()

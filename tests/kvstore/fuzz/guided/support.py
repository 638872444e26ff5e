"""Helpers for several fuzz targets: inputs made of pieces, a scratch folder, and a server without sockets."""

import asyncio
import logging
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

from structlog.testing import capture_logs

from kvstore.rpc.server.base import Stream

# Separates the pieces of an input. Lengths and checksums are not part of the input, because mutations would break them.
# The fuzz target adds them to each piece.
CUT = b"\xfe\xc7"


@contextmanager
def scratch() -> Iterator[Path]:
    """Yield an empty folder, in memory if possible, since the parsers' fsyncs would take most of the time."""
    with tempfile.TemporaryDirectory(
        prefix="kvstore-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    ) as at:
        yield Path(at)


def chunks(data: bytes, size: int) -> list[bytes]:
    return [data[at : at + size] for at in range(0, len(data), size)]


class _Inline(ThreadPoolExecutor):
    """An executor that runs each function immediately, so that an input always takes the same code path."""

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(function(*arguments, **options))
        except Exception as error:
            future.set_exception(error)
        return future


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run `work` on a new loop. Fails if it leaves a task behind, or if an error is logged instead of being raised."""
    loop = asyncio.new_event_loop()
    handler = BufferingHandler(1000)
    loop.set_default_executor(_Inline())
    handler.setLevel(logging.ERROR)
    logging.root.addHandler(handler)
    try:
        with capture_logs() as events:
            result = loop.run_until_complete(work)
            loop.run_until_complete(settle())
        for record in handler.buffer:
            raise record.exc_info[1] if record.exc_info and record.exc_info[1] else AssertionError(record.getMessage())
        assert not [event for event in events if event["log_level"] == "error"], events
        assert not asyncio.all_tasks(loop), asyncio.all_tasks(loop)
        return result
    finally:
        while tasks := asyncio.all_tasks(loop):  # cancel leftovers, or their errors would appear under a later input
            for task in tasks:
                task.cancel()
            loop.run_until_complete(settle())
        logging.root.removeHandler(handler)
        loop.close()


async def settle() -> None:
    """Return when everything else on the loop waits for input or for a timer."""
    await asyncio.sleep(0)
    while asyncio.get_running_loop()._ready:
        await asyncio.sleep(0)


class Wire(asyncio.Transport):
    """A transport that keeps what the server writes."""

    def __init__(self, protocol: Any) -> None:
        super().__init__({"peername": ("127.0.0.1", 2), "sockname": ("127.0.0.1", 1)})
        self.written = bytearray()
        self._protocol = protocol
        self._is_closed = self._is_paused = False
        protocol.connection_made(self)

    async def exchange(self, reads: list[bytes]) -> bytes:
        """Deliver the reads, disconnect, and return all that the server has written."""
        for data in filter(None, reads):
            if self._is_closed or self._is_paused:
                break
            self._protocol.data_received(data)
            await settle()
        self.close()
        await settle()
        return bytes(self.written)

    def write(self, data: Any) -> None:
        if not self._is_closed:
            self.written += data

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(lambda: self._protocol.connection_lost(None))

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def is_reading(self) -> bool:
        return not self._is_paused

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


class Responder:
    """A stream handler that sends one response for each request."""

    def __init__(self, respond: Callable[[bytes], bytes], stream: Stream) -> None:
        self._respond = respond
        self._stream = stream

    def received(self, messages: list[bytes]) -> None:
        self._stream.send([self._respond(message) for message in messages])

    def half_closed(self) -> None:
        self._stream.close()

    def drained(self) -> None:
        pass

    def closed(self) -> None:
        pass

"""Connect a stream's handler, which works with callbacks, to a caller that works with async iterators.

    async for response in LocalStream(origin, factory, gate, counts, budget).run(requests): ...

A task passes each request to `handler.received`. The handler calls `send`, which queues responses for `run` to yield.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any, final

import structlog

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import STREAM_DROPPED, Code, KvError
from kvstore.rpc.server.base import UNEXPECTED, Stream, StreamHandlerFactory
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.origin import Origin, RpcFromOrigin

log = structlog.get_logger(__name__)


@final
class LocalStream(RpcFromOrigin, Stream):
    """An in-process bidirectional stream. The grpcio server uses it for its network streams too."""

    def __init__(
        self, origin: Origin, factory: StreamHandlerFactory, gate: Gate, counts: MethodCounts, budget: ResponseBudget
    ) -> None:
        super().__init__(origin)
        self._gate = gate
        self._counts = counts
        self._queue: deque[bytes] = deque()
        self._budget = budget
        self._backlog = Backlog(budget, self._drop_to_free_memory)  # counts the queue against the memory budget
        self._changed = asyncio.Event()  # set when a message is queued or the stream closes
        self._is_ended = False
        self._error: KvError | None = None
        self._handler = factory(self)

    @property
    def queued_bytes(self) -> int:
        return self._backlog.size

    def send(self, messages: list[bytes]) -> None:
        if not self._is_ended:
            self._queue.extend(messages)
            size = sum(map(len, messages))
            self._backlog.add(size)
            for sampler in self._gate.rules.samplers:
                sampler(self._gate.method, self, b"", size, 0.0)
            self._counts.sent_messages += len(messages)
            self._changed.set()
            self._budget.enforce_ceiling()

    def _drop_to_free_memory(self) -> None:
        """Drop the queued messages and fail the stream."""
        self._queue.clear()
        self.close()
        self._error = STREAM_DROPPED  # replaces the status even if the stream was already closed

    def close(self, error: KvError | None = None) -> None:
        if not self._is_ended:
            self._is_ended = True
            self._error = error
            self._gate.note_failure(self, b"", error)
            self._changed.set()

    async def run(self, requests: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Pass the requests to the handler, and yield its responses. Raises the error that closes the stream.

        A response counts towards `queued_bytes` until the caller asks for the next one.
        """
        reading = asyncio.create_task(self._read(requests))
        try:
            while self._queue or not self._is_ended:
                if not self._queue:
                    self._changed.clear()
                    await self._changed.wait()
                    continue

                message = self._queue.popleft()
                yield message
                self._backlog.add(-len(message))
                del message  # an idle stream must not keep a response that the budget no longer counts
                if not self._queue and not self._is_ended:
                    self._call_handler(self._handler.drained)
        finally:
            reading.cancel()
            self._finish()

        if self._error is not None:
            raise self._error.fresh()

    def _finish(self) -> None:
        """Free the queue, count the stream's status, and notify the handler."""
        self._queue.clear()
        self._backlog.close()
        self._counts.ended(self._final_code())
        self._is_ended = True
        self._handler.closed()

    def _final_code(self) -> Code:
        if not self._is_ended:
            return Code.CANCELLED  # the caller stopped reading before the stream was closed
        return Code.OK if self._error is None else self._error.code

    async def _read(self, requests: AsyncIterator[bytes]) -> None:
        try:
            async for request in requests:
                if self._is_ended:
                    return
                self._counts.received_messages += 1
                for sampler in self._gate.rules.samplers:
                    sampler(self._gate.method, self, request, None, 0.0)
                self._call_handler(self._handler.received, [request])
            self._call_handler(self._handler.half_closed)
        except KvError as error:
            self.close(error)

    def _call_handler(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            callback(*arguments)
        except Exception:  # a bug in a handler must not leave its caller waiting
            log.exception("stream handler failed")
            self.close(UNEXPECTED)

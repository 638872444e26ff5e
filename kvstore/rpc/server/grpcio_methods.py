"""Serve fast-path methods, whose handlers are plain callbacks that take bytes, on a grpc.aio server.

Unary calls are batched:

1. grpc.aio runs `CallCollector.serve` in a task for each call, which waits for a future.
2. All calls from one event loop iteration go to the method's handler as one list.
3. The handler calls `GrpcioCall.reply` or `fail`, which resolves the future.

A bidirectional stream is a LocalStream, whose responses `StreamMethod` writes as fast as flow control allows.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from typing import Any, final

from kvstore.common.memory_budget import SMALL_BYTES, ResponseBudget
from kvstore.errors import RESPONSE_DROPPED, STOPPED, Code, KvError
from kvstore.rpc.server.base import Call, CallHandler
from kvstore.rpc.server.contexts import abort, common_name
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.gate import CallAdmission, Gate
from kvstore.rpc.server.local import LocalStream, LocalStreamMethod, Origin


@final
class UnreadResponses:
    """Counts each large unary response against the memory budget until grpc-core has sent it.

    grpc.aio cannot drop a response, so the budget cannot reclaim this memory. It stays in use until the client reads
    the response or disconnects.
    """

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._by_peer: Counter[str] = Counter()

    def try_reserve(self, response: bytes, peer: str, task: asyncio.Task[Any]) -> bool:
        """Count the response until the call's task finishes. Return False if it does not fit into the budget."""
        size = 2 * len(response)  # grpc-core makes a copy
        if not self._budget.admits(size, self._by_peer[peer]):
            return False
        self._add(peer, size)
        task.add_done_callback(lambda _: self._add(peer, -size))
        return True

    def _add(self, peer: str, size: int) -> None:
        self._budget.used += size
        self._by_peer[peer] += size
        if not self._by_peer[peer]:
            del self._by_peer[peer]


@final
class GrpcioCall(Call):
    """A fast-path unary call. `end` drops grpcio's context, which would crash if used after the call has ended."""

    __slots__ = ("_context", "_future", "_task", "_unread", "request")

    def __init__(
        self, request: bytes, context: Any, future: asyncio.Future[bytes | KvError], unread: UnreadResponses
    ) -> None:
        self._context = context
        self._task = asyncio.current_task()
        self._unread = unread
        self.request = request
        self._future = future

    def end(self) -> None:
        self._context = None

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        if not self._context:
            return {}
        return dict(self._context.invocation_metadata() or ())

    @property
    def peer(self) -> str:
        return str(self._context.peer()) if self._context else ""

    @property
    def common_name(self) -> str:
        return common_name(self._context.auth_context()) if self._context else ""

    @property
    def time_remaining(self) -> float | None:
        return self._context.time_remaining() if self._context else 0.0

    @property
    def cancelled(self) -> bool:
        return self._future.cancelled()

    def reply(self, response: bytes) -> None:
        if self._future.done():
            return
        assert self._task is not None
        if len(response) > SMALL_BYTES:
            is_reserved = self._unread.try_reserve(response, self.peer, self._task)
            if not is_reserved:
                self._future.set_result(RESPONSE_DROPPED)
                return
        self._future.set_result(response)

    def fail(self, error: KvError) -> None:
        # Pass the error as a result, because asyncio logs exceptions that are never retrieved.
        if not self._future.done():
            self._future.set_result(error)


@final
class CallCollector:
    """A fast-path unary method. It batches the calls of one event loop iteration."""

    __slots__ = ("_admission", "_calls", "_counts", "_gate", "_loop", "_unread")

    def __init__(self, handler: CallHandler, gate: Gate, counts: MethodCounts, unread: UnreadResponses) -> None:
        self._unread = unread
        self._gate = gate
        self._counts = counts
        self._admission = CallAdmission(gate, gate.in_turns(handler), counts)
        self._calls: list[Call] = []
        self._loop = asyncio.get_running_loop()

    async def serve(self, request: bytes, context: Any) -> bytes:
        future: asyncio.Future[bytes | KvError] = self._loop.create_future()
        if not self._calls:
            self._loop.call_soon(self._deliver)
        call = GrpcioCall(request, context, future, self._unread)
        self._calls.append(call)

        code = Code.CANCELLED  # the status for the metrics if the wait below is cancelled
        try:
            outcome = await future
            code = Code.OK
            if isinstance(outcome, KvError):
                code = outcome.code
                self._gate.note_failure(call, request, outcome)
        finally:
            call.end()
            self._counts.ended(code)
        if isinstance(outcome, KvError):
            await abort(context, outcome)
        return outcome

    def _deliver(self) -> None:
        calls = self._calls
        self._calls = []
        self._admission.deliver(calls)


@final
class StreamMethod:
    """A fast-path bidirectional method and its open streams."""

    def __init__(self, method: LocalStreamMethod) -> None:
        self._method = method
        self._streams: set[LocalStream] = set()

    async def serve(self, requests: AsyncIterator[bytes], context: Any) -> None:
        """Run until the service has closed the stream and everything is written, or until the client has gone."""
        metadata = dict(context.invocation_metadata() or ())
        origin = Origin(metadata, str(context.peer()), common_name=common_name(context.auth_context()))
        try:
            await self._run_stream(self._method.open(origin), requests, context)
        except KvError as error:
            await abort(context, error)

    async def _run_stream(self, stream: LocalStream, requests: AsyncIterator[bytes], context: Any) -> None:
        self._streams.add(stream)
        try:
            async with aclosing(stream.run(requests)) as responses:
                async for response in responses:
                    await context.write(response)
        finally:
            self._streams.discard(stream)

    def stop(self) -> None:
        for stream in self._streams:
            stream.close(STOPPED)

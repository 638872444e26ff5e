"""Batches the completions of attempts, so that a busy worker needs few requests."""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final, final

from kvstore.client.calls import Calls
from kvstore.client.errors import Unavailable, from_status
from kvstore.errors import Code, Reason, reason_of
from kvstore.pb import tasks_pb2 as pb

COMPLETIONS_MAX: Final = 100  # maximum number of completions per request
COMPLETION_BYTES_MAX: Final = 8 << 10  # a larger completion is sent in its own request


@final
class CompletionBatcher:
    """Sends the completions of one event loop iteration in a single request."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._write = calls.repeat_without_key  # no idempotency key is needed: the fencing token identifies a retry
        self._waiting: list[_Completion] = []
        self._sending: set[asyncio.Task[None]] = set()  # the loop keeps only weak references to tasks

    def complete(self, request: pb.TaskCompleteRequest, timeout: float | None) -> Awaitable[pb.TaskCompleteResponse]:
        if timeout is not None or request.ByteSize() > COMPLETION_BYTES_MAX or self._calls.meets_hung_member():
            return self._write(lambda e: e.tasks.Complete, request, timeout)
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._flush)
        one = _Completion(request, loop.create_future())
        self._waiting.append(one)
        return one.future

    def _flush(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for at in range(0, len(waiting), COMPLETIONS_MAX):
            task = asyncio.create_task(self._send_batch(waiting[at : at + COMPLETIONS_MAX]))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    async def _send_batch(self, batch: "list[_Completion]") -> None:
        if len(batch) == 1:
            await self._send_one(batch[0])
            return
        request = pb.TaskCompleteManyRequest(attempts=[one.request for one in batch])
        try:
            response = await self._write(lambda e: e.tasks.CompleteMany, request, None)
        except Unavailable as error:
            for one in batch:
                one.fail(type(error)(error.message, error.code, outcome_unknown=error.outcome_unknown))
        except Exception:  # one request is malformed, or the member predates CompleteMany
            await asyncio.gather(*[self._send_one(one) for one in batch])
        else:
            refused = []
            for one, found in zip(batch, response.attempts, strict=True):
                if not found.code:
                    one.succeed(found.response)
                elif reason_of(found.error) == Reason.APPLIED:  # resending would run the transaction twice
                    one.fail(from_status(Code(found.code), found.error, mutation=True))
                else:
                    refused.append(one)  # resend it alone; it may succeed after a retry or a new login
            if refused:
                await asyncio.gather(*[self._send_one(one) for one in refused])

    async def _send_one(self, one: "_Completion") -> None:
        try:
            one.succeed(await self._write(lambda e: e.tasks.Complete, one.request, None))
        except Exception as error:  # re-raised in the caller
            one.fail(error)


@dataclass(slots=True)
class _Completion:
    request: pb.TaskCompleteRequest
    future: "asyncio.Future[pb.TaskCompleteResponse]"

    def succeed(self, response: pb.TaskCompleteResponse) -> None:
        if not self.future.done():  # the caller may have been cancelled
            self.future.set_result(response)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)

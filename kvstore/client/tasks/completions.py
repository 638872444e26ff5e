"""Batches the completions of attempts, so that a busy worker needs few requests."""

import asyncio
import copy
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final, final

from kvstore.client.calls import Calls
from kvstore.client.errors import ClientError, Unavailable, from_status
from kvstore.errors import Code, Reason, reason_of
from kvstore.pb import tasks_pb2 as pb

COMPLETIONS_MAX: Final = 100  # maximum number of completions per request
COMPLETION_BYTES_MAX: Final = 8 << 10  # a larger completion is sent in its own request


@final
class CompletionBatcher:
    """Sends the completions of one event loop iteration in a single request."""

    def __init__(self, calls: Calls) -> None:
        self._write = calls.repeat
        self._waiting: list[_Completion] = []
        self._sending: set[asyncio.Task[None]] = set()  # the loop keeps only weak references to tasks

    def complete(self, request: pb.TaskCompleteRequest, timeout: float | None) -> Awaitable[pb.TaskCompleteResponse]:
        fits_batch = timeout is None and request.ByteSize() <= COMPLETION_BYTES_MAX
        if not fits_batch:
            return self._write(lambda e: e.tasks.Complete, request, timeout)
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._flush)
        completion = _Completion(request, loop.create_future())
        self._waiting.append(completion)
        return completion.future

    def _flush(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for start in range(0, len(waiting), COMPLETIONS_MAX):
            task = asyncio.create_task(self._send_batch(waiting[start : start + COMPLETIONS_MAX]))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    async def _send_batch(self, batch: list[_Completion]) -> None:
        if len(batch) == 1:
            await self._send_one(batch[0])
            return

        request = pb.TaskCompleteManyRequest(attempts=[completion.request for completion in batch])
        try:
            response = await self._write(lambda e: e.tasks.CompleteMany, request, timeout=None)
        except Exception as error:
            await self._after_failed_batch(batch, error)
        else:
            refused = []
            for completion, outcome in zip(batch, response.attempts, strict=True):
                if not outcome.code:  # 0 is OK
                    completion.succeed(outcome.response)
                elif reason_of(outcome.error) == Reason.APPLIED:  # resending would run the transaction twice
                    completion.fail(from_status(Code(outcome.code), outcome.error, mutation=True))
                else:
                    refused.append(completion)  # resend it alone; it may succeed after a retry or a new login
            if refused:
                await asyncio.gather(*[self._send_one(completion) for completion in refused])

    async def _after_failed_batch(self, batch: list[_Completion], error: Exception) -> None:
        # A completion that is resent alone has a new idempotency key, so the batch must not be able to land later.
        if isinstance(error, ClientError) and (error.outcome_unknown or isinstance(error, Unavailable)):
            for completion in batch:
                completion.fail(copy.copy(error))  # raising an error changes its traceback
        else:  # one request is malformed
            await asyncio.gather(*[self._send_one(completion) for completion in batch])

    async def _send_one(self, completion: _Completion) -> None:
        try:
            completion.succeed(await self._write(lambda e: e.tasks.Complete, completion.request, timeout=None))
        except Exception as error:  # re-raised in the caller
            completion.fail(error)


@dataclass(slots=True)
class _Completion:
    request: pb.TaskCompleteRequest
    future: asyncio.Future[pb.TaskCompleteResponse]

    def succeed(self, response: pb.TaskCompleteResponse) -> None:
        if not self.future.done():  # the caller may have been cancelled
            self.future.set_result(response)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)

"""Interrupt a stream of responses when its client should move to another member.

Suppose that a client observes an election, and this member loses contact with the cluster. The servicer would wait for
ever. The Diversion detects this and supplies an error, which `until_diverted` raises instead of the next response.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, final

from kvstore.errors import KvError
from kvstore.rpc.server.rate_limits import Sender
from kvstore.rpc.server.rules import Diversion


async def until_diverted(
    responses: AsyncGenerator[Any], diversion: Diversion, method: str, caller: Sender
) -> AsyncGenerator[Any]:
    """Yield the responses until the diversion interrupts the wait for one of them. Then raise its error."""
    async with aclosing(responses):
        while True:
            try:
                response = await _next_response(responses, diversion, method, caller)
            except StopAsyncIteration:
                return
            yield response


async def _next_response(responses: AsyncIterator[Any], diversion: Diversion, method: str, caller: Sender) -> Any:
    scope = _CancelScope()
    try:
        async with scope.timeout:
            with diversion.watching(method, caller, scope.cancel):
                return await anext(responses)
    except TimeoutError:
        if scope.error is None:
            raise  # the servicer itself has timed out
        raise scope.error.fresh() from None


@final
class _CancelScope:
    """Lets a callback cancel a block of code. asyncio offers this only as a timeout that is made to expire."""

    def __init__(self) -> None:
        self.timeout = asyncio.timeout(None)
        self.error: KvError | None = None  # why the block was cancelled

    def cancel(self, error: KvError) -> None:
        if self.error is None:
            self.error = error
        self.timeout.reschedule(0)

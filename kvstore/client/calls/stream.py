"""The response to a streamed read."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool, cancellations
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import CLIENT_CLOSED, DeadlineExceeded, Unavailable

# A streamed read is resumed when its stream breaks. It raises the error instead if the stream breaks this many times
# without delivering a new item.
BREAKS_MAX: Final = 3


class Stream:
    """A streamed response. The first message is read on opening, to confirm that the stream works."""

    def __init__(self, call: Any, endpoint: Endpoint, pool: EndpointPool) -> None:
        self._call = call
        self._endpoint = endpoint
        self._pool = pool
        # The next message to be yielded. At the end of the stream, this is gRPC's EOF marker, which is falsy.
        self.message: Any = None

    async def fetch(self, timeout: float) -> None:
        """Read the next message into `message`."""
        earlier_cancellations = cancellations()
        try:
            async with asyncio.timeout(timeout):
                self.message = await self._call.read()
        except asyncio.CancelledError:
            if not self._pool.was_cancelled_by_close(earlier_cancellations):
                raise
            raise Unavailable(CLIENT_CLOSED) from None
        except TimeoutError:
            self._call.cancel()
            self._pool.failed(self._endpoint)
            raise DeadlineExceeded(f"{self._endpoint.url} did not respond for {timeout:.1f} s") from None

    def cancel(self) -> None:
        self._call.cancel()

    async def messages(self, timeout: float) -> AsyncGenerator[Any]:
        """Yield the messages, waiting up to `timeout` seconds for each."""
        try:
            while self.message:
                yield self.message
                await self.fetch(timeout)
        except rpc_error() as failure:
            self._pool.failed(self._endpoint)
            raise to_client_error(failure, self._endpoint.url, mutation=False, is_stream=True) from None
        finally:
            self._call.cancel()

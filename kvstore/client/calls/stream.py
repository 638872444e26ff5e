"""The response to a streamed read."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AbstractContextManager
from typing import Any, Final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.polled_reader import PolledReader
from kvstore.client.calls.sick.silence import POLL_SECONDS, HangProbe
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
        self._reader = PolledReader(call)
        # How long the pending read has waited. Each poll adds POLL_SECONDS, so a blocked event loop does not count.
        self._silent_seconds = 0.0
        # The next message to be yielded. At the end of the stream, this is gRPC's EOF marker, which is falsy.
        self.message: Any = None

    async def fetch(self, timeout: float) -> None:
        """Read the next message into `message`."""
        self._silent_seconds = 0.0
        try:
            self.message = await self._reader.read(deadline=asyncio.get_running_loop().time() + timeout)
        except asyncio.CancelledError:
            if not self._pool.was_cancelled_by_close():
                raise
            raise Unavailable(CLIENT_CLOSED) from None
        except TimeoutError:
            self._call.cancel()
            self._pool.failed(self._endpoint)
            raise DeadlineExceeded(f"{self._endpoint.url} did not respond for {timeout:.1f} s") from None

    def timing_out_if_hung(self, late_seconds: float) -> AbstractContextManager[None]:
        """Within the block, make a read time out early if its member hangs.

        Once a read has waited for `late_seconds`, `HangProbe` sends cheap queries to find out whether the member hangs.
        """
        hang_probe = HangProbe(self._pool, self._endpoint)

        def should_give_up() -> bool:
            self._silent_seconds += POLL_SECONDS
            return hang_probe.poll(is_late=self._silent_seconds > late_seconds)

        return self._reader.polling(POLL_SECONDS, should_give_up)

    async def messages(self, timeout: float) -> AsyncGenerator[Any, None]:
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

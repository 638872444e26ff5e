"""The attempts of one call: which member gets the next one, when, and which error ends the call.

- A call has one deadline for all its attempts.
- Any call moves to another member while no connection has accepted it, and waits as long as a rate limit demands.
- A `Call` is also retried if a member returns Unavailable or does not respond. That is safe for reads.
- A `Write` is sent at most once, unless it is idempotent by itself. keyed_write.py makes any write idempotent.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from math import ceil
from typing import Final, Generic, Protocol, TypeAlias, TypeVar

import grpc.aio

from kvstore.client.endpoints import Endpoint, EndpointPool, to_client_error, with_jitter
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    DeadlineExceeded,
    NotConnected,
    RateLimited,
    ResponseDropped,
    Unavailable,
)

Q = TypeVar("Q", contravariant=True)  # noqa: PLC0105
R = TypeVar("R", covariant=True)  # noqa: PLC0105

Headers: TypeAlias = list[tuple[str, str]] | None

_NO_MEMBERS: Final[frozenset[Endpoint]] = frozenset()


class Method(Protocol[Q, R]):
    """An RPC of one member's stub."""

    def __call__(self, request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]: ...


def trace_headers() -> Headers:
    """Return the headers that propagate the caller's trace, if the program uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())


class Call(Generic[Q, R]):
    """A read, and the base class of writes."""

    waits_for_login = True  # until the deadline, since a login fails during an election; else for `dial_timeout`

    def __init__(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        dial_timeout: float,
    ) -> None:
        self._pool = pool
        self._method = method
        self._request = request
        self._timeout = timeout
        self._dial_timeout = dial_timeout
        self._loop = loop = asyncio.get_running_loop()
        self._connected_at = now = loop.time()  # `dial_timeout` counts from this time
        self._deadline = now + timeout
        self._busy = _NO_MEMBERS  # members that an earlier attempt is still waiting for

    async def run(self) -> R:
        while True:
            endpoint = self._pool.pick(self._busy)
            try:
                if not endpoint.is_ready:
                    await self._connect(endpoint)
                return await self._attempt(endpoint)
            except asyncio.CancelledError:
                if not self._pool.has_cancelled_call():
                    raise
                raise Unavailable(CLIENT_CLOSED, outcome_unknown=isinstance(self, Write)) from None
            except ClientError as error:
                if isinstance(error, Unavailable):
                    self._pool.failed(endpoint)
                if endpoint.is_connected and (self.waits_for_login or not isinstance(error, NotConnected)):
                    self._connected_at = self._loop.time()
                wait = self._wait_after(error, endpoint)
                if wait is None:
                    raise self._final(error) from None
                left = self._left
                await asyncio.sleep(min(wait, left))
                if wait >= left or not self._left:  # uvloop's timers may fire a little early
                    raise self._final(error) from None

    @property
    def _left(self) -> float:
        left = self._deadline - self._loop.time()
        return left if left > 0 else 0.0

    def _share(self, seconds: float) -> float:
        """Return one member's share of a time. It may never respond, so time must be left to try another member."""
        return seconds / 2 if len(self._pool.endpoints) > 1 else seconds

    async def _connect(self, endpoint: Endpoint) -> None:
        left = self._left
        await endpoint.connect(self._share(min(self._dial_timeout, left)), self._share(left))

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        return self._send(endpoint, self._share(self._left))

    async def _send(self, endpoint: Endpoint, seconds: float) -> R:
        try:
            response = await self._start(endpoint, seconds)
        except grpc.aio.AioRpcError as failure:
            raise self._convert(failure, endpoint) from None
        self._pool.succeeded(endpoint)
        return response

    def _start(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if seconds <= 0:
            raise DeadlineExceeded("the deadline expired before the request could be sent")
        # Round up so that calls have identical headers, which are much cheaper for both sides.
        seconds = ceil(1000 * seconds) / 1000
        if self._pool.credentials is None:
            return self._send_once(endpoint, seconds)
        return endpoint.call_with_login(partial(self._send_once, endpoint, seconds), seconds)

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        return self._method(endpoint)(self._request, timeout=seconds, metadata=trace_headers())

    def _convert(self, failure: grpc.aio.AioRpcError, endpoint: Endpoint) -> ClientError:
        return to_client_error(failure, endpoint, mutation=False)

    def _wait_after(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call."""
        left = self._left
        if isinstance(error, RateLimited):
            # The jitter takes at most half of the time that would be left for the next attempt.
            wait = error.retry_after
            return min(with_jitter(wait), (wait + left) / 2) if wait < left else None
        if left and not self._pool.is_closed and self._may_retry(error):
            return self._pool.wait_seconds(self._busy)
        return None

    def _may_retry(self, error: ClientError) -> bool:
        if isinstance(error, NotConnected):
            return self._loop.time() < self._connected_at + self._dial_timeout
        return isinstance(error, Unavailable)

    def _final(self, error: ClientError) -> ClientError:
        """Return what the caller gets if `error` is that of the last attempt."""
        return error


class Write(Call[Q, R]):
    """A write. The `outcome_unknown` of its error covers all attempts."""

    is_idempotent = False  # applying it twice has the same effect as applying it once
    _doubt: ClientError | None = None  # the error of the last attempt that may have been applied

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        return self._send(endpoint, self._share(self._left) if self.is_idempotent else self._left)

    def _convert(self, failure: grpc.aio.AioRpcError, endpoint: Endpoint) -> ClientError:
        error = to_client_error(failure, endpoint, mutation=True)
        if self.is_idempotent and not isinstance(error, Unavailable | ResponseDropped):
            error.outcome_unknown = False
        if error.outcome_unknown:
            self._doubt = error
        return error

    def _may_retry(self, error: ClientError) -> bool:
        return (self.is_idempotent or not error.outcome_unknown) and super()._may_retry(error)

    def _final(self, error: ClientError) -> ClientError:
        if self._doubt is None or error.outcome_unknown:
            return error
        if isinstance(error, Unavailable):  # it would say that nothing was sent
            return self._doubt
        error.outcome_unknown = True
        return error

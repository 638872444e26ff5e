"""Sends requests to the cluster and decides when to retry them.

- A call has one deadline for all its attempts.
- A read is retried on another member if a member returns Unavailable or does not respond.
- A mutation is sent at most once. It moves to another member only while no connection has accepted it. After that,
  Unavailable and DeadlineExceeded are raised with `outcome_unknown`, and the caller decides whether to resend it.
- An idempotent mutation, such as submitting a task with an id, is retried like a read.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from math import ceil
from typing import Any, Protocol, TypeAlias, TypeVar

import grpc.aio

from kvstore.client.endpoints import EOF, Endpoint, EndpointPool, to_client_error
from kvstore.client.errors import ClientError, DeadlineExceeded, NotConnected, ResponseDropped, Unavailable

Q = TypeVar("Q", contravariant=True)  # noqa: PLC0105
R = TypeVar("R", covariant=True)  # noqa: PLC0105


Headers: TypeAlias = list[tuple[str, str]] | None


class Method(Protocol[Q, R]):
    """An RPC of one member's stub."""

    def __call__(self, request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]: ...


def with_header(method: Method[Q, R], header: tuple[str, str]) -> Method[Q, R]:
    def call(request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]:
        return method(request, timeout=timeout, metadata=[*(metadata or ()), header])

    return call


class Calls:
    """Sends requests to a cluster. `method` selects the RPC, as in `lambda endpoint: endpoint.kv.Put`."""

    def __init__(self, pool: EndpointPool, timeout: float, dial_timeout: float) -> None:
        self.timeout = timeout  # the default for calls without their own timeout
        self._pool = pool
        self._dial_timeout = dial_timeout

    async def read(
        self,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        endpoint: str | None = None,
    ) -> R:
        """Send a read to `endpoint`, or to any member if it is None."""
        return await self._retrying(self._members(endpoint), method, request, timeout, mutation=False)

    async def mutate(self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None) -> R:
        return await self._retrying(self._pool, method, request, timeout, mutation=True)

    async def repeat(self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None) -> R:
        """Send an idempotent mutation with retries. An error's `outcome_unknown` covers all attempts."""
        sent = 0

        def counted(endpoint: Endpoint) -> Method[Q, R]:
            nonlocal sent
            sent += 1
            return method(endpoint)

        try:
            return await self.read(counted, request, timeout)
        except NotConnected as error:
            if not sent:
                raise
            raise Unavailable(error.message, error.code, outcome_unknown=True) from None
        except ClientError as error:
            error.outcome_unknown = sent > 1 or isinstance(error, Unavailable | ResponseDropped)
            raise

    async def open(
        self, method: Callable[[Endpoint], Any], request: Any, timeout: float, endpoint: str | None = None
    ) -> "Stream":
        """Open a server-streaming read on the first member that sends a message."""
        pool = self._members(endpoint)

        def opener(endpoint: Endpoint) -> Method[Any, Stream]:
            async def first(request: Any, /, *, timeout: float, metadata: Headers) -> Stream:
                stream = Stream(method(endpoint)(request, metadata=metadata), endpoint, pool)
                await stream.fetch(timeout)
                return stream

            return first

        return await self._retrying(pool, opener, request, timeout, mutation=False)

    def _members(self, endpoint: str | None) -> EndpointPool:
        return self._pool if endpoint is None else self._pool.only(endpoint)

    async def _retrying(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        *,
        mutation: bool,
    ) -> R:
        now = _now()
        deadline = now + (timeout or self.timeout)
        dial_deadline = min(deadline, now + self._dial_timeout)
        while True:
            try:
                return await self._attempt(pool, method, request, deadline, mutation=mutation)
            except NotConnected:  # it was never sent
                if _now() >= dial_deadline or self._pool.is_closed:
                    raise
            except Unavailable:
                if mutation or _now() >= deadline:
                    raise
            await asyncio.sleep(min(pool.wait_seconds(), max(0.0, deadline - _now())))

    async def _attempt(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        deadline: float,
        *,
        mutation: bool,
    ) -> R:
        endpoint = pool.pick()
        # A partitioned member may never respond, so leave time to try another one.
        share = 2 if len(pool.endpoints) > 1 else 1
        try:
            if not endpoint.is_ready:
                left = max(0.0, deadline - _now())
                await endpoint.connect(min(self._dial_timeout, left) / share, left / share)
            remaining = deadline - _now()
            if remaining <= 0:
                raise DeadlineExceeded("the deadline expired before the request could be sent")
            # Round up so that calls have identical headers, which are much cheaper for both sides.
            seconds = ceil(1000 * (remaining if mutation else remaining / share)) / 1000
            headers = _trace()
            response = await endpoint.call_with_login(
                lambda: method(endpoint)(request, timeout=seconds, metadata=headers), seconds
            )
        except grpc.aio.AioRpcError as failure:
            error = to_client_error(failure, endpoint, mutation=mutation)
            if isinstance(error, Unavailable):
                pool.failed(endpoint)
            raise error from None
        except NotConnected:
            pool.failed(endpoint)
            raise
        pool.succeeded(endpoint)
        return response


class Stream:
    """A streamed response. One message is read ahead, so that opening the stream proves that it works."""

    def __init__(self, call: Any, endpoint: Endpoint, pool: EndpointPool) -> None:
        self._call = call
        self._endpoint = endpoint
        self._pool = pool
        self.message: Any = None  # the message read ahead, or EOF at the end

    async def fetch(self, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                self.message = await self._call.read()
        except TimeoutError:
            self._call.cancel()
            self._pool.failed(self._endpoint)
            raise DeadlineExceeded(f"{self._endpoint.url} did not respond for {timeout:.1f} s") from None

    async def messages(self, timeout: float) -> AsyncGenerator[Any, None]:
        """Yield the messages, waiting up to `timeout` seconds for each."""
        try:
            while self.message is not EOF:
                yield self.message
                await self.fetch(timeout)
        except grpc.aio.AioRpcError as failure:
            self._pool.failed(self._endpoint)
            raise to_client_error(failure, self._endpoint, mutation=False) from None
        finally:
            self._call.cancel()


def _trace() -> Headers:
    """Return the headers that propagate the caller's trace, if the program uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())


def _now() -> float:
    return asyncio.get_running_loop().time()

"""How a request reaches the cluster, and when it is tried again.

- A call has one deadline, over all its attempts.
- A read is tried on another member when one answers Unavailable, or does not answer.
- A mutation is handed to a connection only once. While there is no connection to hand it to, it may go to another
  member. After that, Unavailable and DeadlineExceeded are raised with `outcome_unknown`: the mutation may have been
  applied, and only the caller can say whether to send it again.
- A mutation that the cluster knows when it comes again, such as a task with its id, is tried like a read.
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
    """Requests to the members of a cluster. `method` says which RPC: `lambda endpoint: endpoint.kv.Put`."""

    def __init__(self, pool: EndpointPool, timeout: float, dial_timeout: float) -> None:
        self.timeout = timeout  # of a call that names none
        self._pool = pool
        self._dial_timeout = dial_timeout

    async def read(
        self,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        endpoint: str | None = None,
    ) -> R:
        """Ask this endpoint, or without one any member."""
        return await self._retrying(self._members(endpoint), method, request, timeout, mutation=False)

    async def mutate(self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None) -> R:
        return await self._retrying(self._pool, method, request, timeout, mutation=True)

    async def repeat(self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None) -> R:
        """A mutation that does no harm when it is sent again. An error says whether one of the attempts may have been
        applied."""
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
        """A read whose answer is a stream, from the first member that sends a first message."""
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
                if _now() >= dial_deadline:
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
        # A member that is cut off from the others answers nobody: leave time to ask another one.
        share = 2 if len(pool.endpoints) > 1 else 1
        try:
            if not endpoint.is_ready:
                left = max(0.0, deadline - _now())
                await endpoint.connect(min(self._dial_timeout, left) / share, left / share)
            remaining = deadline - _now()
            if remaining <= 0:
                raise DeadlineExceeded("no time was left to send the request")
            # Rounded up, so that calls have equal headers, which cost both ends much less.
            seconds = ceil(1000 * (remaining if mutation else remaining / share)) / 1000
            headers = _trace()
            response = await endpoint.ask(lambda: method(endpoint)(request, timeout=seconds, metadata=headers), seconds)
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
    """An answer of many messages. One is read ahead, so that whoever opens the stream knows that it works."""

    def __init__(self, call: Any, endpoint: Endpoint, pool: EndpointPool) -> None:
        self._call = call
        self._endpoint = endpoint
        self._pool = pool
        self.message: Any = None  # the one read ahead; EOF at the end

    async def fetch(self, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                self.message = await self._call.read()
        except TimeoutError:
            self._call.cancel()
            self._pool.failed(self._endpoint)
            raise DeadlineExceeded(f"{self._endpoint.url} sent nothing for {timeout:.1f} s") from None

    async def messages(self, timeout: float) -> AsyncGenerator[Any, None]:
        """timeout: for each message."""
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
    """What lets a member continue the caller's trace, in a program that uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())


def _now() -> float:
    return asyncio.get_running_loop().time()

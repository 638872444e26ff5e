"""Sends reads, writes and streamed reads to the cluster. attempts.py and keyed_write.py decide when to retry them."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any

import grpc.aio

from kvstore.client.attempts import Call, Headers, Method, Q, R, Write
from kvstore.client.endpoints import EOF, Endpoint, EndpointPool, to_client_error
from kvstore.client.errors import CLIENT_CLOSED, DeadlineExceeded, Unavailable
from kvstore.client.idempotency import KeySource, check_key, takes_key
from kvstore.client.keyed_write import KeyedWrite


def with_header(method: Method[Q, R], header: tuple[str, str]) -> Method[Q, R]:
    def call(request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]:
        return method(request, timeout=timeout, metadata=[header, *(metadata or ())])

    return call


class Calls:
    """Sends requests to a cluster. `method` selects the RPC, as in `lambda endpoint: endpoint.kv.Put`."""

    def __init__(self, pool: EndpointPool, timeout: float, dial_timeout: float, retry_writes: bool = True) -> None:
        self.timeout = timeout  # the default for calls without their own timeout
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._retry_writes = retry_writes
        self._keys = KeySource()

    @property
    def is_closed(self) -> bool:
        return self._pool.is_closed

    def read(
        self,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        endpoint: str | None = None,
    ) -> Coroutine[Any, Any, R]:
        """Send a read to `endpoint`, or to any member if it is None."""
        return Call(self._members(endpoint), method, request, timeout or self.timeout, self._dial_timeout).run()

    def mutate(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None, key: str | None = None
    ) -> Coroutine[Any, Any, R]:
        """Send a write that is applied at most once. `key` is the program's own idempotency key, if it has one."""
        return self._write(method, request, timeout, key).run()

    async def repeat(self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None) -> R:
        """Send an idempotent write, which is retried even if the cluster does not support idempotency keys."""
        write = self._write(method, request, timeout, None)
        write.is_idempotent = True
        return await write.run()

    def repeat_without_key(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Like `repeat`, for frequent writes that the cluster recognises by their own ids."""
        write = Write(self._pool, method, request, timeout or self.timeout, self._dial_timeout)
        write.is_idempotent = True
        return write.run()

    def _write(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None, key: str | None
    ) -> Write[Q, R]:
        timeout = timeout or self.timeout
        if key is not None:
            check_key(key)
        elif not (self._retry_writes and takes_key(type(request))):  # type: ignore[arg-type]  # a class is hashable
            return Write(self._pool, method, request, timeout, self._dial_timeout)
        return KeyedWrite(self._pool, method, request, timeout, self._dial_timeout, self._keys, key)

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

        call = Call(pool, opener, request, timeout or self.timeout, self._dial_timeout)
        call.waits_for_login = False  # `timeout` is meant for a message that may take minutes to build
        return await call.run()

    def _members(self, endpoint: str | None) -> EndpointPool:
        return self._pool if endpoint is None else self._pool.only(endpoint)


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
        except asyncio.CancelledError:
            if not self._pool.has_cancelled_call():
                raise
            raise Unavailable(CLIENT_CLOSED) from None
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

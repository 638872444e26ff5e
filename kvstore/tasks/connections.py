"""The connections of an app or a backend. A `Client` works on one event loop, so each loop and process has its own."""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, Protocol, TypeAlias, cast, final

from kvstore.client import Client
from kvstore.client.errors import ClientError, Unavailable
from kvstore.client.logs import warn
from kvstore.errors import Code

# `InlineRun`, which tests a workflow without a cluster, sets this while the workflow's code runs.
in_inline_run: Final = ContextVar("kvstore inline run", default=False)

_ProcessAndLoop: TypeAlias = tuple[int, asyncio.AbstractEventLoop]  # a process id, and an event loop of that process


def is_outage(error: ClientError) -> bool:
    """Return whether to retry a read: no member is available, or the member is overloaded."""
    return isinstance(error, Unavailable) or error.code is Code.RESOURCE_EXHAUSTED


class AppInterface(Protocol):
    """The interface of `App` that the classes `Handle` and `Attempt` use."""

    @property
    def client(self) -> Client: ...

    def decode_result(self, name: str, data: bytes) -> Any: ...


class _WorkflowLoop(Protocol):
    """The event loop of a workflow run. It has no sockets, so it borrows the client of the worker's loop."""

    def borrow(self, make: Callable[[], Client]) -> Client:
        """Call `make` with the worker's loop as the running loop, and return a proxy for the client."""


@final
class _LoopClient(Client):
    """A client that is closed when `asyncio.run` shuts its event loop down."""

    def __init__(self, endpoints: str | Sequence[str], options: Mapping[str, Any]) -> None:
        super().__init__(endpoints, **options)
        self.configured_endpoints = endpoints
        self.open_blocks = 0  # the number of `async with` blocks that use the client
        # An event loop has no shutdown hooks, but it closes its asynchronous generators at shutdown. So start a
        # generator whose cleanup closes this client.
        self._closer = self._close_at_shutdown()
        with suppress(StopIteration):
            self._closer.asend(None).send(None)  # runs the generator up to its `yield`, without an `await`

    async def _close_at_shutdown(self) -> AsyncGenerator[None]:
        pid = os.getpid()
        try:
            yield
        finally:
            if pid == os.getpid():  # a forked child must not close its parent's connections
                await self.close()


@final
class Connections:
    """Creates a client for each process and event loop on first use. `options` are passed to `Client`."""

    def __init__(self, endpoints: Callable[[], str | Sequence[str]], options: Mapping[str, Any]) -> None:
        self._endpoints = endpoints
        self._options = options
        # A forked child keeps its parent's clients, because closing their sockets would disturb the parent.
        self._clients: dict[_ProcessAndLoop, _LoopClient] = {}

    def separate(self) -> Connections:
        """Return an independent set of connections to the same cluster."""
        return Connections(self._endpoints, self._options)

    def client(self) -> Client:
        """Return the running loop's client. Outside a loop, return a new client that any one loop can use."""
        if in_inline_run.get():
            warn("this call leaves InlineRun and reaches a real cluster; use current(), or test with a real member")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return Client(self._endpoints(), **self._options)
        if hasattr(loop, "borrow"):
            return cast(_WorkflowLoop, loop).borrow(lambda: self._client_of(asyncio.get_running_loop()))
        return self._client_of(loop)

    def enter(self) -> None:
        """Count an `async with` block that uses the running loop's client."""
        self._client_of(asyncio.get_running_loop()).open_blocks += 1

    async def leave(self) -> None:
        """Close the running loop's client, unless another `async with` block still uses it."""
        key: _ProcessAndLoop = (os.getpid(), asyncio.get_running_loop())
        client = self._clients.get(key)
        if client is None:
            return
        client.open_blocks -= 1
        if client.open_blocks <= 0:
            del self._clients[key]
            await client.close()

    def _client_of(self, loop: asyncio.AbstractEventLoop) -> _LoopClient:
        """Return the loop's client. Create one on first use, and whenever the endpoints have changed."""
        key: _ProcessAndLoop = (os.getpid(), loop)
        endpoints = self._endpoints()
        client = self._clients.get(key)
        if client is None or client.configured_endpoints != endpoints:
            self._drop_clients_of_closed_loops()
            client = _LoopClient(endpoints, self._options)
            self._clients[key] = client
        return client

    def _drop_clients_of_closed_loops(self) -> None:
        for pid, loop in self._clients.copy():  # other threads may change the dictionary
            if pid == os.getpid() and loop.is_closed():
                self._clients.pop((pid, loop), None)

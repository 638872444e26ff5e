"""RpcServer, the interface that services are written against. native.py and grpcio.py implement it."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol

from kvstore.rpc.server.base import CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.local import LocalMethods
from kvstore.rpc.server.rules import Rules


class Http1(Protocol):
    """Serves connections that do not begin with the HTTP/2 preface."""

    @property
    def app(self) -> Any:
        """The ASGI application that handles the requests."""

    def take(self, transport: asyncio.Transport, received: bytes) -> None:
        """Take over a connection from which `received` has already been read."""

    async def stop(self, grace: float) -> None: ...


class RpcServer(Rules, ABC):
    """A gRPC server. Add all handlers before calling `start`."""

    # The server's methods, for in-process callers.
    local: LocalMethods

    # The counts of network and in-process calls.
    counts: Counts

    # Serves HTTP/1.1 on the same ports, if the implementation supports that. Set this before `start`.
    http1: Http1 | None = None

    @abstractmethod
    def add_calls(self, method: str, handler: CallHandler) -> None:
        """Serve a fast-path unary method, given by its full path, such as "/etcdserverpb.KV/Put"."""

    @abstractmethod
    def add_stream(self, method: str, factory: StreamHandlerFactory) -> None:
        """Serve a fast-path bidirectional method."""

    @abstractmethod
    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        """Serve generated code: `add_servicer(rpc_pb2_grpc.add_ClusterServicer_to_server, servicer)`."""

    def flush(self) -> None:  # overriding is optional: grpcio writes from its own thread
        """Write pending responses now instead of at the end of this event loop iteration."""

    @abstractmethod
    async def start(self, urls: list[str]) -> list[str]:
        """Listen on the URLs and return them with their actual ports. Raises OSError if a port is in use."""

    @abstractmethod
    async def stop(self, grace: float) -> None:
        """Refuse new calls, close streams with STOPPED, and give calls in progress `grace` seconds."""

"""What services see of a gRPC front as a whole. Both fronts are one; services are written against it, once."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol

from kvstore.rpc.server.base import CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.gate import Rules
from kvstore.rpc.server.local import LocalMethods


class Http1(Protocol):
    """Takes connections whose first bytes are not HTTP/2's."""

    @property
    def app(self) -> Any:
        """The ASGI application behind it."""

    def take(self, transport: asyncio.Transport, received: bytes) -> None:
        """The connection is yours, and this is what has come on it."""

    async def stop(self, grace: float) -> None: ...


class RpcServer(Rules, ABC):
    """A gRPC server of some front. Handlers are added before `start`."""

    # What is served, for callers inside of this process.
    local: LocalMethods

    # What has been served, by clients of the network and of this process.
    counts: Counts

    # Who serves HTTP/1.1 on the same ports, where the front can tell it from HTTP/2. Set before `start`.
    http1: Http1 | None = None

    @abstractmethod
    def add_calls(self, method: str, handler: CallHandler) -> None:
        """Serve a hot unary method, named by its full path: "/etcdserverpb.KV/Put"."""

    @abstractmethod
    def add_stream(self, method: str, factory: StreamHandlerFactory) -> None:
        """Serve a hot bidirectional method."""

    @abstractmethod
    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        """Serve generated code: `add_servicer(rpc_pb2_grpc.add_ClusterServicer_to_server, servicer)`."""

    def flush(self) -> None:  # a front may have a thread of its own for this
        """Hand to the sockets what has been answered, instead of at the end of this turn of the loop."""

    @abstractmethod
    async def start(self, urls: list[str]) -> list[str]:
        """Listen on http:// URLs. Returns them with their real ports. Raises OSError when one is taken."""

    @abstractmethod
    async def stop(self, grace: float) -> None:
        """Take no new calls, end streams (STOPPED), give calls under way `grace` seconds."""

"""Creates servers and channels for a pair of RPC implementations, and closes them after the test.

The test service /t.T has one method for each arity, named after that arity. `await ends.connect(unary_unary=echo)`
serves `echo` as the unary method and returns a channel to the server. `method(channel, "unary_unary")` returns the
callable for that method.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from kvstore.rpc import (
    ChannelTls,
    ServerOptions,
    ServerTls,
    make_channel,
    make_peer_channel,
    make_peer_server,
    make_server,
)
from kvstore.rpc.server.interface import RpcServer
from tests.kvstore.rpc.pairs import Pair
from tests.support.certificates import Certificates
from tests.support.channels import channel_options
from tests.support.ports import free_ports

Arguments = list[tuple[str, Any]]
Behaviour = Callable[..., Any]

EOF: Any = grpc.aio.EOF  # type: ignore[attr-defined]  # missing in the stubs
ARITIES = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
SECONDS = 20.0  # the timeout for anything that is instant on an idle machine

# Reconnect quickly, and give each channel its own connection.
CLIENT_ARGUMENTS: Arguments = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
]


@dataclass(frozen=True)
class Status:
    """The final status and the metadata of a call."""

    code: grpc.StatusCode
    details: str | None
    initial: list[tuple[str, str | bytes]]
    trailing: list[tuple[str, str | bytes]]


class Ends:
    def __init__(self, pair: Pair, certificates: Certificates) -> None:
        self.pair = pair
        self._certificates = certificates
        self.port = 0  # the port of the most recently started server
        self._servers: list[Any] = []
        self._channels: list[Any] = []

    @property
    def url(self) -> str:
        return f"{'https' if self.pair.tls else 'http'}://127.0.0.1:{self.port}"

    @property
    def target(self) -> str:
        return f"127.0.0.1:{self.port}"

    def server_tls(self) -> ServerTls | None:
        if not self.pair.tls:
            return None
        return ServerTls(cert_file=self._certificates.server.cert, key_file=self._certificates.server.key)

    def channel_tls(self) -> ChannelTls | None:
        return ChannelTls(ca_file=self._certificates.ca) if self.pair.tls else None

    def server(self, arguments: Arguments | None = None, **behaviours: Behaviour) -> Any:
        """Create a server with the given handlers, without starting it."""
        arguments = [("grpc.so_reuseport", 0), *(arguments or [])]
        server = make_peer_server(arguments, self.pair.server, self.server_tls())
        handlers = {arity: handler(arity, behaviour) for arity, behaviour in behaviours.items()}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.T", handlers),))
        self._servers.append(server)
        return server

    async def start(self, server: Any, port: int = 0) -> None:
        port = port or free_ports(1)[0]  # no other test's server gets it after this one has stopped
        self.port = server.add_insecure_port(f"127.0.0.1:{port}")
        await server.start()

    async def serve(self, arguments: Arguments | None = None, **behaviours: Behaviour) -> Any:
        server = self.server(arguments, **behaviours)
        await self.start(server)
        return server

    def channel(self, arguments: Arguments | None = None, port: int | None = None) -> Any:
        chosen = {name: None for name, _ in arguments or []}
        defaults = [(name, value) for name, value in CLIENT_ARGUMENTS if name not in chosen]
        target = self.target if port is None else f"127.0.0.1:{port}"
        made = make_peer_channel(target, [*defaults, *(arguments or [])], self.pair.client, self.channel_tls())
        self._channels.append(made)
        return made

    async def connect(self, **behaviours: Behaviour) -> Any:
        await self.serve(**behaviours)
        return self.channel()

    def rpc_server(self, **options: Any) -> RpcServer:
        """Create an RpcServer without starting it."""
        server = make_server(ServerOptions(tls=self.server_tls(), **options), self.pair.server)
        self._servers.append(server)
        return server

    async def start_rpc(self, server: RpcServer, port: int = 0) -> None:
        port = port or free_ports(1)[0]
        scheme = "https" if self.pair.tls else "http"
        [url] = await server.start([f"{scheme}://127.0.0.1:{port}"])
        self.port = int(url.rpartition(":")[2])
        assert url == self.url

    def rpc_channel(self, **options: Any) -> Any:
        return self.channel_to(self.url, **options)

    def channel_to(self, url: str, **options: Any) -> Any:
        made = make_channel(url, channel_options(tls=self.channel_tls(), **options), self.pair.client)
        self._channels.append(made)
        return made

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()
        for server in self._servers:
            await server.stop(0)


def handler(arity: str, behaviour: Behaviour) -> Any:
    return getattr(grpc, f"{arity}_rpc_method_handler")(behaviour)


def method(channel: Any, arity: str, name: str | None = None) -> Any:
    return getattr(channel, arity)(f"/t.T/{name or arity}")


def pairs_of(metadata: Any) -> list[tuple[str, str | bytes]]:
    return [(key, value) for key, value in metadata or ()]


def own(metadata: Any) -> list[tuple[str, str | bytes]]:
    """Return the metadata that the test has set, without the implementations' own entries such as user-agent."""
    return [(key, value) for key, value in metadata or () if key.startswith("x-")]


async def error_of(call: Any) -> Status:
    """Await a call or a read that must fail, and return its status."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return Status(
            error.code(), error.details(), pairs_of(error.initial_metadata()), pairs_of(error.trailing_metadata())
        )
    raise AssertionError("no error")


async def status_of(call: Any) -> Status:
    """Return the status as reported by the methods of the call object."""
    return Status(
        await call.code(),
        await call.details(),
        pairs_of(await call.initial_metadata()),
        pairs_of(await call.trailing_metadata()),
    )


async def soon(awaitable: Any) -> Any:
    """Await something that should complete promptly, and fail after SECONDS."""
    return await asyncio.wait_for(awaitable, SECONDS)


async def echo(request: bytes, context: Any) -> bytes:
    return request

"""Create gRPC servers and channels for clients and peers.

There are two implementations: `native` (the default), and `grpcio`, whose server does less (see DESIGN.md). The
variable KVSTORE_RPC selects one for a process, `kvstore serve --rpc` for a member, and the argument `implementation`
for a single server or channel.
"""

import logging
import os
from collections.abc import Container
from typing import TYPE_CHECKING, Any, Final

from kvstore.rpc.address import host_port
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.options import ChannelOptions, ServerOptions
from kvstore.rpc.tls import ChannelTls, ServerTls, tls_for

if TYPE_CHECKING:
    from kvstore.rpc.server.interface import RpcServer

__all__ = [
    "IMPLEMENTATIONS",
    "ChannelOptions",
    "ChannelTls",
    "ServerOptions",
    "ServerTls",
    "choose_implementation",
    "default_implementation",
    "make_channel",
    "make_peer_channel",
    "make_peer_server",
    "make_server",
]

log = LazyLogger(__name__)

IMPLEMENTATIONS: Final = ("native", "grpcio")
DEFAULT_IMPLEMENTATION: Final = "native"
IMPLEMENTATION_VARIABLE: Final = "KVSTORE_RPC"

_chosen: list[str] = []  # holds the name of this process's default implementation, once it is chosen
# The IDs of the processes that have created a grpcio channel. A forked child inherits the set, and so can tell that
# grpcio was in use before the fork.
_grpcio_pids: set[int] = set()


def choose_implementation(name: str) -> None:
    """Select the RPC implementation for all servers and channels that this process creates from now on.

    Raises ValueError if the name is unknown.
    """
    if name == "native":
        _chosen[:] = [_native_or_fallback()]
    elif name in IMPLEMENTATIONS:
        _chosen[:] = [name]
    else:
        raise ValueError(f"unknown RPC implementation {name!r}: must be one of {', '.join(IMPLEMENTATIONS)}")


def default_implementation() -> str:
    """Return the name of the RPC implementation that this process uses by default: "native" or "grpcio"."""
    if not _chosen:
        choose_implementation(os.environ.get(IMPLEMENTATION_VARIABLE) or DEFAULT_IMPLEMENTATION)
    return _chosen[0]


def _native_or_fallback() -> str:
    """Return "native", or "grpcio" if ngh2 (the libnghttp2 binding that native channels need) cannot be loaded."""
    try:
        import kvstore.rpc.client.nghttp2  # noqa: F401
    except ImportError as error:
        log.warning(
            "cannot load the native RPC implementation; falling back to grpcio, which is slower", reason=str(error)
        )
        return "grpcio"
    return "native"


def _is_native(implementation: str | None) -> bool:
    return (implementation or default_implementation()) == "native"


def make_server(options: ServerOptions | None = None, implementation: str | None = None) -> RpcServer:
    """Create a server that is not listening yet. Call this on the event loop that will run the server."""
    if _is_native(implementation):
        from kvstore.rpc.server.native import NativeServer

        return NativeServer(options or ServerOptions())

    from kvstore.rpc.server import grpcio

    return grpcio.GrpcioServer(options or ServerOptions())


def make_channel(target: str, options: ChannelOptions | None = None, implementation: str | None = None) -> Any:
    """Create a channel with the interface of `grpc.aio.Channel`, for use with generated stubs.

    `target` is "http://host:port", "https://host:port" (with `options.tls`), "host:port", "unix://PATH" or
    "unixs://PATH". The channel connects on its first call. Create it on the event loop that will use it.
    """
    if _is_native(implementation):
        from kvstore.rpc.client.channel import Channel

        return Channel(target, options or ChannelOptions())

    from kvstore.rpc.client import grpcio

    if _grpcio_pids and os.getpid() not in _grpcio_pids:
        logging.getLogger(__name__).warning("grpcio is not fork-safe; create clients only after the fork")
    _grpcio_pids.add(os.getpid())
    return grpcio.channel(target, options or ChannelOptions())


def make_peer_server(
    arguments: list[tuple[str, Any]],
    implementation: str | None = None,
    tls: ServerTls | None = None,
    plain: Container[str] = (),
) -> Any:
    """Create an unstarted server for the peer transport, with the interface and arguments of `grpc.aio.server`.

    `tls` applies to all of its addresses except those in `plain`.
    """
    if _is_native(implementation):
        from kvstore.common.descriptors import Callers
        from kvstore.rpc.server.listener import Server

        return Server(ServerOptions.of_grpc(arguments, tls), Callers.PEERS, plain)

    from kvstore.rpc.server import grpcio

    return grpcio.peer_server(arguments, tls, plain)


def make_peer_channel(
    target: str, arguments: list[tuple[str, Any]], implementation: str | None = None, tls: ChannelTls | None = None
) -> Any:
    """Create a channel for the peer transport, with the interface and arguments of a `grpc.aio` channel.

    `target` is "host:port" or a peer URL. The scheme of a URL decides whether `tls` is used.
    """
    address = host_port(target)
    tls = tls_for(target, tls)
    if _is_native(implementation):
        from kvstore.rpc.client.channel import Channel

        return Channel(address, ChannelOptions.of_grpc(arguments, tls))

    from kvstore.rpc.client import grpcio

    return grpcio.peer_channel(address, arguments, tls)

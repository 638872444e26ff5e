"""Create listening TCP and Unix sockets."""

import asyncio
import errno
import socket
from pathlib import Path
from typing import Any, Final

from kvstore.common.urls import ANY_HOSTS, unix_path
from kvstore.rpc.address import UNIX, host_port, is_unix, split

NOT_HERE: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)  # errors for an address that this machine lacks

# TCP keepalive detects an unreachable client on an idle connection, since our HTTP/2 pings are hours apart. For a
# connection with unacknowledged data, see connection/tcp_liveness.py.
IDLE_SECONDS: Final = 10  # the idle time before the first keepalive probe
PROBE_SECONDS: Final = 3  # the time between probes
PROBES: Final = 4  # unanswered probes before the connection is closed; several, since a packet may get lost


async def can_listen(address: str) -> None:
    """Check that the address can be bound, since grpcio does not report why it cannot. Raises OSError."""
    try:
        for listening in await asyncio.to_thread(listen, address):
            remove_file(listening)
            listening.close()
    except OSError as error:
        raise OSError(error.errno, f"cannot listen on {address}: {error.strerror or error}") from None


def listen(address: str, backlog: int = 1) -> list[socket.socket]:
    """Return one listening socket for each address of the host, all on the same port.

    As in etcd, 0.0.0.0 and :: both mean every address of IPv4 and IPv6. Addresses that this machine does not have, such
    as ::1 without IPv6, are skipped. Raises OSError if an address is in use or none is left.
    """
    if is_unix(address):
        return [_listen_unix(address.removeprefix(UNIX), backlog)]

    host, port = split(address)
    bind_host = None if host in ANY_HOSTS else host
    candidates = socket.getaddrinfo(bind_host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    sockets: list[socket.socket] = []
    absent: OSError | None = None
    try:
        for family, kind, protocol, _, socket_address in candidates:
            ip, _, *ipv6_scope = socket_address
            try:
                listening = _bound(family, kind, protocol, (ip, port, *ipv6_scope))
            except OSError as error:
                if error.errno not in NOT_HERE:
                    raise
                absent = error
                continue
            sockets.append(listening)
            listening.listen(backlog)
            port = port_of(listening)  # if the port was 0, the other addresses get the one that the kernel chose
        if absent is not None and not sockets:
            raise absent
    except OSError:
        for listening in sockets:
            listening.close()
        raise
    return sockets


def _listen_unix(path: str, backlog: int) -> socket.socket:
    """Listen on a Unix socket, replacing a stale socket file that a killed member has left behind.

    Unlike in etcd, a socket that is still in use is not removed, and neither is any other kind of file.
    """
    listening = socket.socket(socket.AF_UNIX)
    try:
        if Path(path).is_socket():
            with socket.socket(socket.AF_UNIX) as probe:
                # A blocking connect would hang if the socket is in use and its backlog is full
                probe.setblocking(False)
                if probe.connect_ex(path) == errno.ECONNREFUSED:
                    Path(path).unlink(missing_ok=True)
        listening.bind(path)
        listening.listen(backlog)
    except OSError:
        listening.close()
        raise
    return listening


def remove_file(listening: Any) -> None:
    """Unlink a Unix socket's file. Call this before closing the socket, or another process may own the path by then."""
    if listening.family == socket.AF_UNIX:
        Path(listening.getsockname()).unlink(missing_ok=True)


def bound_url(url: str, port: int) -> str:
    """Return the URL with the port that was actually bound."""
    if unix_path(url):
        return url
    scheme, _, _ = url.partition("://")
    host, _, _ = host_port(url).rpartition(":")
    return f"{scheme}://{host}:{port}"


def port_of(listening: socket.socket) -> int:
    """Return the port of a socket, or 1 for a Unix socket, as gRPC does."""
    return 1 if listening.family == socket.AF_UNIX else int(listening.getsockname()[1])


def _bound(family: int, kind: int, protocol: int, address: tuple[str | int, ...]) -> socket.socket:
    listening = socket.socket(family, kind, protocol)
    try:
        # SO_REUSEPORT is not set, because a second process must not be able to bind the same port.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        _keep_alive(listening)
        listening.bind(address)
    except OSError:
        listening.close()
        raise
    return listening


def _keep_alive(listening: socket.socket) -> None:
    """Enable TCP keepalive. Accepted connections inherit these options."""
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", IDLE_SECONDS),
        ("TCP_KEEPINTVL", PROBE_SECONDS),
        ("TCP_KEEPCNT", PROBES),
    ):
        if hasattr(socket, option):
            listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)

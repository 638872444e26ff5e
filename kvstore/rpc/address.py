"""Parse URLs into addresses, and connect to them.

Addresses use gRPC's notation: "host:port" or "unix:PATH".
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.common.urls import unix_path
from kvstore.rpc.certificate_address import is_address
from kvstore.rpc.names import look_up

UNIX: Final = "unix:"
# A host may have several addresses. Each is tried for this long before the next one is tried in parallel.
HEAD_START_SECONDS: Final = 0.25
# The attempts on all addresses begin within this time, which is half of the default connect timeout.
RACE_SECONDS: Final = 0.5


def host_port(target: str) -> str:
    """Convert "http[s]://host:port" to "host:port", and "unix[s]://PATH" to "unix:PATH". Addresses pass unchanged.

    Raises ValueError with a message for the user.
    """
    if path := unix_path(target):
        return UNIX + path
    is_unix_address = is_unix(target) and "//" not in target and target != UNIX
    if is_unix_address:
        return target

    if "://" not in target:
        target = "http://" + target
    parts = urlsplit(target)
    if parts.scheme not in ("http", "https"):
        raise ValueError(f"{target}: only http://, https://, unix:// and unixs:// URLs are supported")
    try:
        port = parts.port
    except ValueError:  # its message would repeat the text, which may be a password
        raise ValueError(
            f"{parts.hostname}: expected {parts.scheme}://host:port, with a port from 0 to 65535"
        ) from None
    if parts.hostname is None or port is None or parts.path not in ("", "/"):
        raise ValueError(f"{target}: expected {parts.scheme}://host:port")

    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{port}"


def is_unix(address: str) -> bool:
    return address.startswith(UNIX)


def split(address: str) -> tuple[str, int]:
    """Split "host:port" into the host, without brackets, and the port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def host_of(address: str) -> str:
    """Return the name that the server's certificate must have. For a Unix socket it is the file name, as in etcd."""
    if is_unix(address):
        file_name = Path(address.removeprefix(UNIX)).name
        return file_name.partition(":")[0]
    host, _ = split(address)
    return host


async def connect(address: str, protocol: Callable[[], asyncio.BaseProtocol], skipped: int = 0, **options: Any) -> None:
    """Open a connection. `options` are passed to `loop.create_connection`.

    If the host has several addresses, the first `skipped` of them are tried last.
    """
    loop = asyncio.get_running_loop()
    if is_unix(address):
        await loop.create_unix_connection(protocol, address.removeprefix(UNIX), **options)
        return

    host, port = split(address)
    if options.get("ssl") and not options.get("server_hostname"):
        options["server_hostname"] = host
    if is_address(host):  # an IP address needs no lookup
        await loop.create_connection(protocol, host, port, **options)
        return

    candidates = await look_up(host, port)
    first = skipped % len(candidates)
    sock = await _race([*candidates[first:], *candidates[:first]])
    await loop.create_connection(protocol, sock=sock, **options)


async def _race(candidates: Sequence[Any]) -> socket.socket:
    """Connect to the results of `getaddrinfo`, and return the first socket that succeeds.

    Each address gets a head start over the next, unless it fails earlier (RFC 8305).
    """
    sockets: list[socket.socket] = []

    async def attempt(family: int, kind: int, protocol: int, _name: str, address: Any) -> socket.socket:
        sock = socket.socket(family, kind, protocol)
        sockets.append(sock)
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, address)
        return sock

    untried = list(candidates)
    head_start = min(HEAD_START_SECONDS, RACE_SECONDS / len(candidates))
    winner: socket.socket | None = None
    running: set[asyncio.Task[socket.socket]] = set()
    errors: list[BaseException] = []

    try:
        while winner is None and (untried or running):
            if untried:
                candidate = untried.pop(0)
                running.add(asyncio.create_task(attempt(*candidate)))
            timeout = head_start if untried else None
            done, running = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if error := task.exception():
                    errors.append(error)
                elif winner is None:
                    winner = task.result()

    finally:
        for task in running:
            task.cancel()
        try:
            # Wait for the cancelled attempts, because the event loop must stop watching a socket before it is closed.
            await asyncio.gather(*running, return_exceptions=True)
        except asyncio.CancelledError:
            winner = None  # nobody will receive this socket, so it is closed too
            raise
        finally:
            for sock in sockets:
                if sock is not winner:
                    sock.close()

    if winner is None:
        raise errors[-1]
    return winner

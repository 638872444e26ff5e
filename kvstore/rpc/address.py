"""Parse URLs into addresses, and connect to them.

Addresses use gRPC's notation: "host:port" or "unix:PATH".
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.common.urls import unix_path
from kvstore.rpc.certificate_address import is_ip_address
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


async def connect(
    address: str, protocol: Callable[[], asyncio.BaseProtocol], first_index: int = 0, **options: Any
) -> None:
    """Open a connection. `options` are passed to `loop.create_connection`.

    If the host has several addresses, they are tried from `first_index` on, wrapping around.
    """
    loop = asyncio.get_running_loop()
    if is_unix(address):
        await loop.create_unix_connection(protocol, address.removeprefix(UNIX), **options)
        return

    host, port = split(address)
    if options.get("ssl") and not options.get("server_hostname"):
        options["server_hostname"] = host
    if is_ip_address(host):
        await loop.create_connection(protocol, host, port, **options)
        return

    candidates = await look_up(host, port)
    first = first_index % len(candidates)
    sock = await _Race([*candidates[first:], *candidates[:first]]).run()
    await loop.create_connection(protocol, sock=sock, **options)


class _Race:
    """Connects to the results of `getaddrinfo`. Each gets a head start over the next, unless it fails (RFC 8305)."""

    def __init__(self, candidates: Sequence[Any]) -> None:
        self._untried = list(candidates)
        self._head_start = min(HEAD_START_SECONDS, RACE_SECONDS / len(candidates))
        self._running: set[asyncio.Task[socket.socket]] = set()
        self._sockets_to_close: list[socket.socket] = []

    async def run(self) -> socket.socket:
        """Return the first socket that connects, and close the others. If all fail, raise the last error."""
        with closing(self):
            try:
                winner = await self._first_connected()
            finally:
                await self._cancel_running()
            self._sockets_to_close.remove(winner)
            return winner

    async def _first_connected(self) -> socket.socket:
        errors: list[BaseException] = []
        while self._untried or self._running:
            connected = []
            for attempt in await self._start_next_and_wait():
                if error := attempt.exception():
                    errors.append(error)
                else:
                    connected.append(attempt.result())
            if connected:
                return connected[0]
        raise errors[-1]

    async def _start_next_and_wait(self) -> set[asyncio.Task[socket.socket]]:
        """Return the attempts that have finished, which are none if the head start runs out first."""
        if self._untried:
            self._running.add(asyncio.create_task(self._attempt(self._untried.pop(0))))
        timeout = self._head_start if self._untried else None
        done, self._running = await asyncio.wait(self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return done

    async def _attempt(self, candidate: Any) -> socket.socket:
        family, kind, protocol, _, socket_address = candidate
        sock = socket.socket(family, kind, protocol)
        self._sockets_to_close.append(sock)
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, socket_address)
        return sock

    async def _cancel_running(self) -> None:
        for attempt in self._running:
            attempt.cancel()
        # The event loop must have stopped watching a socket before it is closed.
        await asyncio.gather(*self._running, return_exceptions=True)

    def close(self) -> None:
        for sock in self._sockets_to_close:
            sock.close()

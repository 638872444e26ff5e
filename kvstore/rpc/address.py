"""Parse URLs into addresses, and connect to them.

Addresses use gRPC's notation: "host:port" or "unix:PATH".
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.common.urls import unix_path

UNIX: Final = "unix:"


def host_port(target: str) -> str:
    """Convert "http[s]://host:port" to "host:port", and "unix[s]://PATH" to "unix:PATH". Addresses pass unchanged.

    Raises ValueError with a message for the user.
    """
    if path := unix_path(target):
        return UNIX + path
    if is_unix(target) and "//" not in target and target != UNIX:
        return target
    if "://" not in target:
        target = "http://" + target
    parts = urlsplit(target)
    if parts.scheme not in ("http", "https"):
        raise ValueError(f"{target}: only http://, https://, unix:// and unixs:// URLs are supported")
    if parts.hostname is None or parts.port is None or parts.path not in ("", "/"):
        raise ValueError(f"{target}: expected {parts.scheme}://host:port")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{parts.port}"


def is_unix(address: str) -> bool:
    return address.startswith(UNIX)


def split(address: str) -> tuple[str, int]:
    """Split "host:port" into the host, without brackets, and the port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def host_of(address: str) -> str:
    """Return the name that the server's certificate must have. For a Unix socket it is the file name, as in etcd."""
    return Path(address.removeprefix(UNIX)).name.partition(":")[0] if is_unix(address) else split(address)[0]


async def connect(address: str, protocol: Callable[[], asyncio.BaseProtocol], **options: Any) -> None:
    """Open a connection. `options` are passed to `loop.create_connection`."""
    loop = asyncio.get_running_loop()
    if is_unix(address):
        await loop.create_unix_connection(protocol, address.removeprefix(UNIX), **options)
    else:
        await loop.create_connection(protocol, *split(address), **options)

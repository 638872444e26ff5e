"""Check that a client's certificate matches its network address. As in etcd, members check this for their peers.

A certificate matches if any of the following is true:

- It has neither host names nor IP addresses.
- It contains the client's address.
- It contains the reverse DNS name of that address, where *.x matches every name that ends in .x.
- One of its host names resolves to that address.

DNS lookups can take seconds. They run in a thread, so only the connection being checked waits.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

# The threads for DNS lookups. Their queue needs no limit, because the number of connections is limited.
_THREADS: Final = ThreadPoolExecutor(4, thread_name_prefix="lookup")


async def refusal(certificate: Any, host: str) -> str:
    """Return why `certificate` (from SSLSocket.getpeercert) does not match the address `host`, or "" if it does."""
    alternatives = (certificate or {}).get("subjectAltName", ())
    addresses = [text for kind, text in alternatives if kind == "IP Address"]
    names = [text for kind, text in alternatives if kind == "DNS"]
    if not (addresses or names) or is_among(host, addresses):
        return ""
    if names and await _is_named(host, names):
        return ""
    return f"its certificate is for {', '.join([*map(str.strip, addresses), *names])}, not for {host}"


def is_address(host: str) -> bool:
    return _address(host) is not None


def is_among(host: str, addresses: list[str]) -> bool:
    """Return whether `host` is one of the addresses, regardless of notation."""
    wanted = _address(host)
    return wanted is not None and any(_address(text.strip()) == wanted for text in addresses)


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None  # a host name, or garbage in a malformed certificate


async def _is_named(host: str, names: list[str]) -> bool:
    known = await _looked_up(names_of, host)
    endings = tuple(name[1:] for name in names if name.startswith("*."))
    plain = [name for name in names if not name.startswith("*.")]
    if any(name in plain or name.endswith(endings) for name in known):
        return True
    for name in plain:
        if host in await _looked_up(addresses_of, name):
            return True
    return False


async def _looked_up(function: Callable[[str], list[str]], text: str) -> list[str]:
    try:
        return await asyncio.get_running_loop().run_in_executor(_THREADS, function, text)
    except (OSError, ValueError):  # ValueError means that the name is malformed
        return []


def names_of(host: str) -> list[str]:
    name, aliases, _ = socket.gethostbyaddr(host)
    return [found.removesuffix(".") for found in (name, *aliases)]


def addresses_of(name: str) -> list[str]:
    # Pass bytes, because Python would IDNA-encode a str and the name in a certificate is already encoded.
    return [str(found[4][0]) for found in socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM)]

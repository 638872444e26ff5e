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
    addresses = alternative_names(certificate, "IP Address")
    names = alternative_names(certificate, "DNS")
    if not addresses and not names:
        return ""
    if is_among(host, addresses):
        return ""
    if names and await _is_named(host, names):
        return ""

    subjects = [address.strip() for address in addresses] + names
    return f"its certificate is for {', '.join(subjects)}, not for {host}"


def alternative_names(certificate: Any, kind: str) -> list[str]:
    """Return the certificate's subject alternative names of one kind: "DNS" or "IP Address"."""
    if not certificate:
        return []
    return [name for name_kind, name in certificate.get("subjectAltName", ()) if name_kind == kind]


def is_ip_address(host: str) -> bool:
    return _address(host) is not None


def is_among(host: str, addresses: list[str]) -> bool:
    """Return whether `host` is one of the addresses, regardless of notation."""
    address = _address(host)
    if address is None:
        return False
    return any(_address(text.strip()) == address for text in addresses)


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None  # a host name, or garbage in a malformed certificate


async def _is_named(host: str, names: list[str]) -> bool:
    """Return whether DNS ties the address `host` to any of the names, in either direction."""
    wildcard_suffixes = tuple(name.removeprefix("*") for name in names if name.startswith("*."))
    exact_names = [name for name in names if not name.startswith("*.")]

    for reverse_name in await _look_up(names_of, host):
        if reverse_name in exact_names or reverse_name.endswith(wildcard_suffixes):
            return True
    for name in exact_names:
        if host in await _look_up(addresses_of, name):
            return True
    return False


async def _look_up(function: Callable[[str], list[str]], text: str) -> list[str]:
    try:
        return await asyncio.get_running_loop().run_in_executor(_THREADS, function, text)
    except OSError, ValueError:  # ValueError means that the name is malformed
        return []


def names_of(host: str) -> list[str]:
    primary_name, aliases, _ = socket.gethostbyaddr(host)
    return [name.removesuffix(".") for name in (primary_name, *aliases)]


def addresses_of(name: str) -> list[str]:
    # Pass bytes, because Python would IDNA-encode a str and the name in a certificate is already encoded.
    results = socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM)
    return [str(socket_address[0]) for *_, socket_address in results]

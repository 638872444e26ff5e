"""Validates the URLs of a member.

A URL is http://host:port, https://host:port, unix://PATH or, for clients with TLS, unixs://PATH. As in etcd, the
socket's path is everything after the two slashes. So unix:///run/kvstore.sock is an absolute path, and
unix://localhost:2379 is a file in the working directory.
"""

from ipaddress import IPv6Address, ip_address
from typing import Final
from urllib.parse import unquote, urlsplit

ANY_HOSTS: Final = ("0.0.0.0", "::")  # each of them stands for all addresses of both families


def is_secure(url: str) -> bool:
    return url.startswith(("https://", "unixs://"))


def unix_path(url: str) -> str:
    """Return the path of a Unix socket URL, or "" for any other URL."""
    scheme, _, path = url.partition("://")
    return path if scheme in ("unix", "unixs") else ""


def is_local(url: str) -> bool:
    """Return whether only this machine can be at `url`. No name is looked up, since its addresses may change."""
    return bool(unix_path(url)) or _is_loopback(urlsplit(url).hostname or "")


def is_local_peer(peer: str) -> bool:
    """Return whether a caller, such as "ipv4:127.0.0.1:5000", is known to use loopback or a Unix socket."""
    family, _, address = peer.partition(":")
    host, _, _ = unquote(address).rpartition(":")
    return family == "unix" or _is_loopback(host.strip("[]"))


def _is_loopback(host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return (mapped or address).is_loopback


def peer_url_problem(url: str) -> str:
    """Return why `url` cannot be a peer URL, or "" if it can."""
    if not unix_path(url):
        return url_problem(url)
    return "members do not use TLS on a Unix socket; use unix://" if is_secure(url) else ""


def url_problem(url: str) -> str:
    """Return why `url` cannot be a member's TCP URL, or "" if it can."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        return str(error)
    if parts.scheme not in ("http", "https"):
        return "a URL such as http://127.0.0.1:2379 is needed"
    if not parts.hostname or port is None:
        return "host and port are needed, such as http://127.0.0.1:2379"
    if parts.path not in ("", "/") or parts.query or parts.username:
        return "nothing may follow the port"
    return ""

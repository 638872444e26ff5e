"""Validates the URLs of a member.

A URL is http://host:port, https://host:port, unix://PATH or, for clients with TLS, unixs://PATH. As in etcd, the
socket's path is everything after the two slashes. So unix:///run/kvstore.sock is an absolute path, and
unix://localhost:2379 is a file in the working directory.
"""

from typing import Final
from urllib.parse import urlsplit

ANY_HOSTS: Final = ("0.0.0.0", "::")  # each of them stands for all addresses of both families


def is_secure(url: str) -> bool:
    return url.startswith(("https://", "unixs://"))


def unix_path(url: str) -> str:
    """Return the path of a Unix socket URL, or "" for any other URL."""
    scheme, _, path = url.partition("://")
    return path if scheme in ("unix", "unixs") else ""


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

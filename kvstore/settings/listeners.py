"""Validates the URLs on which a member listens."""

from typing import Final
from urllib.parse import urlsplit

from kvstore.common.urls import ANY_HOSTS, is_secure, unix_path
from kvstore.settings.values import (
    Values,
)

CLIENT_LISTENERS: Final = ("listen-client-urls", "listen-client-http-urls", "listen-metrics-urls")
PEER_LISTENERS: Final = ("listen-peer-urls",)


def listen_urls(values: Values, flag: str) -> tuple[str, ...]:
    """Return the flag's URLs, without those that a wildcard URL with the same port already covers."""
    urls = values.urls(flag)
    return tuple(url for url in urls if not _is_covered(url, urls))


def _is_covered(url: str, urls: tuple[str, ...]) -> bool:
    """Return whether the first wildcard URL with the same scheme and port is another URL."""
    if unix_path(url):
        return False
    parts = urlsplit(url)
    if not parts.port:
        return False

    for other_url in urls:
        if unix_path(other_url):
            continue
        other = urlsplit(other_url)
        if other.hostname in ANY_HOSTS and (other.scheme, other.port) == (parts.scheme, parts.port):
            return other_url != url
    return False


def check_listeners(values: Values) -> None:
    seen: dict[str, str] = {}
    for flag in (*CLIENT_LISTENERS, *PEER_LISTENERS):
        for url in values.urls(flag):
            address = url.partition("://")[2].rstrip("/")
            if address in seen and not address.endswith(":0"):
                raise values.error(flag, f"{url} is already used by --{seen[address]}")
            seen[address] = flag
    if len({is_secure(url) for url in values.urls("listen-peer-urls")}) > 1:
        raise values.error("listen-peer-urls", "give either http:// or https:// URLs, not both")
    for url in values.urls("listen-metrics-urls"):
        if url.startswith("unixs://"):  # TLS on this port checks the client's IP address, which a Unix socket lacks
            raise values.error("listen-metrics-urls", f"{url}: TLS is not possible there; use unix://")

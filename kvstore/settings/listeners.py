"""Validates the URLs on which a member listens."""

from typing import Final
from urllib.parse import urlsplit

from kvstore.common.urls import ANY_HOSTS, unix_path
from kvstore.settings.values import Values

CLIENT_LISTENERS: Final = ("listen-client-urls", "listen-client-http-urls", "listen-metrics-urls")
PEER_LISTENERS: Final = ("listen-peer-urls",)


def listen_urls(values: Values, flag: str) -> tuple[str, ...]:
    """Return the flag's URLs, without those that a wildcard URL with the same port already covers."""
    urls = values.urls(flag)
    return tuple(url for url in urls if not _is_covered(url, urls))


def _is_covered(url: str, urls: tuple[str, ...]) -> bool:
    """Return whether a wildcard URL also serves `url`, as http://0.0.0.0:2379 serves http://127.0.0.1:2379.

    Of several wildcard URLs with the same scheme and port, the first covers the others.
    """
    if unix_path(url):
        return False
    parts = urlsplit(url)
    if not parts.port:  # with port 0, each URL gets a free port of its own
        return False

    for other_url in urls:
        if unix_path(other_url):
            continue
        other = urlsplit(other_url)
        if other.hostname in ANY_HOSTS and (other.scheme, other.port) == (parts.scheme, parts.port):
            return other_url != url
    return False


def check_advertised(values: Values) -> None:
    if values.given("listen-client-urls") and not values.given("advertise-client-urls"):
        raise values.error(
            "listen-client-urls", "--advertise-client-urls is also required, to tell clients how to reach this member"
        )


def check_listeners(values: Values) -> None:
    """Raise SettingsError if an address is used twice, or if a port cannot serve the schemes of its URLs."""
    flag_by_address: dict[str, str] = {}
    for flag in (*CLIENT_LISTENERS, *PEER_LISTENERS):
        for url in values.urls(flag):
            _, _, location = url.partition("://")
            address = location.rstrip("/")
            has_fixed_port = not address.endswith(":0")
            if address in flag_by_address and has_fixed_port:
                raise values.error(flag, f"{url} is already used by --{flag_by_address[address]}")
            flag_by_address[address] = flag

    for url in values.urls("listen-metrics-urls"):
        if url.startswith("unixs://"):  # TLS on this port checks the client's IP address, which a Unix socket lacks
            raise values.error("listen-metrics-urls", f"{url}: TLS is not possible there; use unix://")

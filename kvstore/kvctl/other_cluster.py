"""Connects to a second cluster, for the subcommands that copy or compare keys."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.common.client_urls import parse_endpoints
from kvstore.common.urls import is_local, is_secure
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.settings import Settings

if TYPE_CHECKING:
    from kvstore.client import Client


def other_cluster(
    context: Context,
    name: str,
    endpoints: str,
    cacert: Path | None = None,
    cert: Path | None = None,
    key: Path | None = None,
) -> Client:
    """Return a client with the context's credentials, unless the URL has its own. `name` begins the error messages."""
    return Context(other_settings(context.settings, name, endpoints, cacert, cert, key)).new_client()


def other_settings(
    own: Settings,
    name: str,
    endpoints: str,
    cacert: Path | None = None,
    cert: Path | None = None,
    key: Path | None = None,
) -> Settings:
    with as_usage(f"{name}: "):
        url = parse_endpoints(endpoints, has_tls=bool(cacert or cert))
    if not url.endpoints:
        raise usage(f"{name}: name an endpoint of the other cluster, such as 10.0.1.1:2379")

    if cacert is None:
        cacert = url.files.get("cacert")
    if cert is None:
        cert = url.files.get("cert")
        key = url.files.get("key")
    other = replace(own, endpoints=tuple(url.endpoints), cacert=cacert, cert=cert, key=key)
    if url.user or url.token_file:
        return replace(other, user=url.user, password=url.password, token_file=url.token_file)

    has_tls = own.asks_for_tls or any(map(is_secure, own.endpoints))
    if (own.user or own.token_file) and has_tls and (exposed := _in_clear(other)):
        raise usage(
            f"{name}: your login would go to {exposed[0]} without TLS; write kvstores://HOST, or give that cluster's "
            "own login as in kvstore://USER:PASSWORD@HOST"
        )
    return other


def _in_clear(settings: Settings) -> list[str]:
    """Return the endpoints on other machines that are reached without TLS."""
    scheme = "https://" if settings.asks_for_tls else "http://"
    urls = [endpoint if "://" in endpoint else scheme + endpoint for endpoint in settings.endpoints]
    return [url for url in urls if not is_secure(url) and not is_local(url)]

"""Connects to a second cluster, for the subcommands that copy or compare keys."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.common.client_urls import parse_endpoints
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import as_usage, usage

if TYPE_CHECKING:
    from kvstore.client import Client


def other_cluster(
    context: Context,
    name: str,
    endpoints: str,
    cacert: Path | None = None,
    cert: Path | None = None,
    key: Path | None = None,
) -> "Client":
    """Return a client with the context's credentials, unless the URL has its own. `name` begins the error messages."""
    with as_usage(f"{name}: "):
        url = parse_endpoints(endpoints, has_tls=bool(cacert or cert))
    if not url.endpoints:
        raise usage(f"{name}: name an endpoint of the other cluster, such as 10.0.1.1:2379")

    if cacert is None:
        cacert = url.files.get("cacert")
    if cert is None:
        cert = url.files.get("cert")
        key = url.files.get("key")
    settings = replace(context.settings, endpoints=tuple(url.endpoints), cacert=cacert, cert=cert, key=key)
    if url.user or url.token_file:
        settings = replace(settings, user=url.user, password=url.password, token_file=url.token_file)
    return Context(settings).new_client()

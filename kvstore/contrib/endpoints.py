"""Validates a framework's connection settings at start-up. A client would report a mistake only on first use."""

from kvstore.common.client_urls import parse_endpoints
from kvstore.rpc.address import host_port
from kvstore.rpc.tls import ChannelTls


def check_endpoints(endpoints: str) -> None:
    """Raise `ValueError` unless the text is a URL or a comma-separated list of addresses."""
    addresses = parse_endpoints(endpoints).endpoints
    if not addresses:
        raise ValueError("at least one endpoint is needed, as HOST:PORT")
    for address in addresses:
        host_port(address)


def check_tls(tls: object) -> None:
    """Raise `ValueError` unless this is a `ChannelTls` whose files can be loaded."""
    if not isinstance(tls, ChannelTls):
        raise ValueError(f"tls must be a kvstore.rpc.ChannelTls, not a {type(tls).__name__}")
    try:
        tls.context()
    except OSError as error:
        raise ValueError(tls.load_problem(error)) from None

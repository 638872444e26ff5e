"""Checks the addresses in a framework's settings at start-up. A client would report a mistake only on first use."""

from kvstore.rpc.address import host_port


def check_endpoints(endpoints: str) -> None:
    """Raise `ValueError` unless the text is a comma-separated list of addresses."""
    addresses = [address.strip() for address in endpoints.split(",") if address.strip()]
    if not addresses:
        raise ValueError("at least one endpoint is needed, as HOST:PORT")
    for address in addresses:
        host_port(address)

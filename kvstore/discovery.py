"""Finds members through DNS SRV records, with the names that etcd's `--discovery-srv` uses.

    _etcd-server-ssl._tcp.DOMAIN   peers, https      _etcd-server._tcp.DOMAIN   peers, http
    _etcd-client-ssl._tcp.DOMAIN   clients, https    _etcd-client._tcp.DOMAIN   clients, http

If https records exist, the http records are ignored. This module requires the dnspython package.
"""

from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, Literal
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from dns.resolver import Resolver

QUERY_SECONDS: Final = 5.0  # the timeout of each DNS query
DNS_PORT: Final = 53


class DiscoveryError(ValueError):
    """No members were found. The message gives the reason."""


def find_members(
    domain: str, who: Literal["server", "client"] = "client", *, name: str = "", dns: str = "", insecure: bool = True
) -> list[str]:
    """Return the member URLs in a domain's SRV records, in order of preference. This call blocks on DNS.

    domain: a domain such as "example.com".
    who: "client" for client URLs, or "server" for peer URLs.
    name: selects `_etcd-client-NAME` if the domain has several clusters.
    dns: the name server to query, such as "127.0.0.1:8600". The default is the system's resolver.
    insecure: whether to accept http records if there are no https records.

    Raises `DiscoveryError` if the lookup fails or finds no records.
    """
    try:
        resolver = _resolver(dns)
    except ImportError:
        raise DiscoveryError("SRV discovery requires the dnspython package: pip install dnspython") from None

    suffix = f"-{name}" if name else ""
    queries = [(f"_etcd-{who}-ssl{suffix}._tcp.{domain}", "https")]
    if insecure:
        queries.append((f"_etcd-{who}{suffix}._tcp.{domain}", "http"))

    for record_name, scheme in queries:
        addresses = _query(resolver, record_name)
        if addresses:
            return [f"{scheme}://{address}" for address in addresses]
    raise DiscoveryError(f"there is no SRV record {' or '.join(record_name for record_name, _ in queries)}")


def _resolver(dns: str) -> Resolver:
    from dns.resolver import NoResolverConfiguration, Resolver

    if not dns:
        try:
            return Resolver()
        except NoResolverConfiguration as error:
            raise DiscoveryError(f"no name server is configured: {error}") from None

    try:
        parts = urlsplit(f"//{dns}")
        address = str(ip_address(parts.hostname or ""))
        port = parts.port or DNS_PORT
    except ValueError:
        raise DiscoveryError(
            f"{dns!r} is not a valid name server address; expected an address such as 127.0.0.1:53"
        ) from None

    resolver = Resolver(configure=False)
    resolver.nameservers = [address]
    resolver.port = port
    return resolver


def _query(resolver: Resolver, record_name: str) -> list[str]:
    """Return HOST:PORT of each record, ordered by priority and weight."""
    from dns.exception import DNSException
    from dns.resolver import NXDOMAIN, NoAnswer

    try:
        response: Any = resolver.resolve(record_name, "SRV", lifetime=QUERY_SECONDS, search=False)
    except NXDOMAIN, NoAnswer:
        return []
    except DNSException as error:  # https records may exist, so do not fall back to http
        raise DiscoveryError(f"could not look up the SRV record {record_name}: {error}") from None
    records = sorted(response, key=lambda record: (record.priority, -record.weight, record.target, record.port))
    targets = [(record.target.to_text(omit_final_dot=True), record.port) for record in records]
    return [f"{host}:{port}" for host, port in targets if host != "."]  # the target "." means that there is no service

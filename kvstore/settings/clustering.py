"""Validates the settings by which a member finds its cluster: --initial-cluster, --join and --discovery-srv."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.common.redaction import redact_urls
from kvstore.common.urls import peer_url_problem, unix_path, url_problem
from kvstore.settings.listeners import listen_urls
from kvstore.settings.values import Values

JOINING_PEER_LISTENER: Final = "http://0.0.0.0:2380"  # the default peer listener of a member with --join
_NO_UNIX_PEERS: Final = "does not work with unix:// peer URLs; use --initial-cluster"


@dataclass(frozen=True, slots=True)
class Discovery:
    """Settings for discovering members through DNS SRV records."""

    domain: str = ""  # "" turns SRV discovery off
    name: str = ""  # the cluster's name, if the domain has several clusters
    dns: str = ""  # the DNS server; "" uses the system's resolvers


@dataclass(frozen=True, slots=True)
class PeerAddresses:
    """Where a member's peers reach it, and where it looks for them."""

    listen_urls: tuple[str, ...]
    advertise_urls: tuple[str, ...]  # empty if the member discovers its own address while it joins
    join_urls: tuple[str, ...]
    discovery: Discovery
    joins: bool  # --join or --discovery-srv is set


def peer_addresses(values: Values) -> PeerAddresses:
    _check_unix_peers(values)
    join_urls = _join_urls(values)
    discovery = _srv_discovery(values)
    joins = bool(join_urls or discovery.domain)

    listen_peer_urls = listen_urls(values, "listen-peer-urls")
    if joins and not values.given("listen-peer-urls") and not values.text("cluster-key"):
        listen_peer_urls = (JOINING_PEER_LISTENER,)
    discovers_own_address = joins and not values.given("initial-advertise-peer-urls")
    advertise_urls = () if discovers_own_address else values.urls("initial-advertise-peer-urls")
    if values.text("cluster-key") and not joins and not values.given("initial-advertise-peer-urls"):
        advertise_urls = _at_client_host(values) or advertise_urls
    return PeerAddresses(listen_peer_urls, advertise_urls, join_urls, discovery, joins)


def _at_client_host(values: Values) -> tuple[str, ...]:
    """Return the peer URL with the host of the first advertised client URL, and the first port that uses TLS."""
    hosts = [url.rpartition(":")[0] for url in values.listed("advertise-client-urls") if url.startswith("https://")]
    ports = [url.rpartition(":")[2] for url in values.listed("listen-peer-urls") if url.startswith("https://")]
    return (f"{hosts[0]}:{ports[0]}",) if hosts and ports else ()


def _check_unix_peers(values: Values) -> None:
    urls = (*values.urls("listen-peer-urls"), *values.urls("initial-advertise-peer-urls"))
    for flag in ("join", "discovery-srv"):
        if values.text(flag) and any(map(unix_path, urls)):
            raise values.error(flag, _NO_UNIX_PEERS)


def _join_urls(values: Values) -> tuple[str, ...]:
    """Return the peer URLs of --join. An address without a scheme gets the scheme of this member's peer port."""
    own_url = values.urls("listen-peer-urls")[0]
    scheme, _, _ = own_url.partition("://")
    urls = tuple(part if "://" in part else f"{scheme}://{part}" for part in values.listed("join"))
    for url in urls:
        if unix_path(url):
            raise values.error("join", _NO_UNIX_PEERS)
        if url_problem(url):
            _, _, address = redact_urls(url).partition("://")
            raise values.error("join", f"{address!r} is not HOST:PORT, such as 10.0.0.1:2380")
    has_initial_cluster = values.given("initial-cluster")
    if urls and (has_initial_cluster or values.text("initial-cluster-state") == "existing"):
        raise values.error("join", "replaces --initial-cluster and --initial-cluster-state; omit them")
    return urls


def _srv_discovery(values: Values) -> Discovery:
    discovery = Discovery(
        domain=values.text("discovery-srv"),
        name=values.text("discovery-srv-name"),
        dns=values.text("discovery-dns"),
    )
    lists_members = values.given("initial-cluster") or values.given("join")
    if discovery.domain and lists_members:
        raise values.error("discovery-srv", "replaces --initial-cluster and --join; omit them")
    return discovery


def bootstrap_expect(values: Values, peers: PeerAddresses) -> int:
    """Return how many members bootstrap the cluster together, or 0 if the flag is not set."""
    count = values.integer("bootstrap-expect", low=0, high=100)
    listed_count = len(set(peers.join_urls))
    if count > 0 and count != listed_count and not peers.discovery.domain:
        raise values.error(
            "bootstrap-expect",
            f"--join must list the peer addresses of all {count} members that bootstrap the cluster, including this "
            f"one; it has {listed_count}",
        )
    return count


def has_data(data_dir: Path) -> bool:
    """Whether a member has been bootstrapped in this directory (store/data/directory.py)."""
    try:
        return json.loads((data_dir / "member.json").read_bytes())["bootstrapped"] is True
    except OSError, ValueError, KeyError, TypeError:
        return False


def initial_cluster(
    values: Values, name: str, peer_urls: tuple[str, ...], data_dir: Path
) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return (name, peer URLs) for each member of a new cluster, sorted by name.

    As in etcd, --initial-cluster must list this member's `name` with exactly its `peer_urls`, unless the member already
    has data. Raises SettingsError otherwise.
    """
    text = values.text("initial-cluster")
    if not text:
        return ((name, peer_urls),)

    members = _parse_members(values, text)
    if has_data(data_dir):
        members[name] = list(peer_urls)  # as in etcd, a member with data may have an outdated --initial-cluster
    if name not in members:
        raise values.error(
            "initial-cluster",
            f"this member, --name={name}, is not in it; it has {', '.join(sorted(members))}",
        )
    own_urls = tuple(sorted(members[name]))
    if own_urls != peer_urls:
        raise values.error(
            "initial-cluster",
            f"it has {name}={','.join(own_urls)}, but --initial-advertise-peer-urls is {','.join(peer_urls)}; "
            "both must be the same",
        )
    return tuple((member, tuple(sorted(urls))) for member, urls in sorted(members.items()))


def _parse_members(values: Values, text: str) -> dict[str, list[str]]:
    """Parse name=url,name=url into the peer URLs of each member."""
    members: dict[str, list[str]] = {}
    for part in text.split(","):
        member, separator, url = part.strip().partition("=")
        problem = peer_url_problem(url) if separator else "expected name=url"
        if problem:
            raise values.error("initial-cluster", f"{part.strip()!r}: {problem}")
        members.setdefault(member, []).append(url)

    every_url = [url for urls in members.values() for url in urls]
    if len(set(every_url)) != len(every_url):
        raise values.error("initial-cluster", "the list contains the same URL twice")
    return members

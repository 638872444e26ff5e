"""Discovery with --discovery-srv: the peer addresses in a domain's SRV records take the place of --join.

A new member bootstraps a cluster with all members that the records name, or joins their existing cluster
(bootstrap.py). A member that was added by hand, as with etcd, gets its identity from them (static_join.py). A member
with data needs the records only to locate its peers, so it also starts if the lookup fails.
"""

import asyncio
from dataclasses import replace
from functools import partial

import structlog

from kvstore.discovery import DiscoveryError, find_members
from kvstore.settings.config import ServerConfig
from kvstore.store.joining.static_join import JoinRefused

log = structlog.get_logger(__name__)


async def with_discovered_peers(config: ServerConfig, has_data: bool) -> ServerConfig:
    """Return the settings, completed with the members from the SRV records. Raises JoinRefused."""
    srv = config.discovery
    find = partial(find_members, name=srv.name, dns=srv.dns, insecure=not config.auth.is_required)
    try:
        urls = tuple(await asyncio.to_thread(find, srv.domain, "server"))
    except DiscoveryError as error:
        if not has_data:
            raise JoinRefused(f"--discovery-srv={srv.domain}: {error}") from None
        log.warning("continuing without SRV records", domain=srv.domain, reason=str(error))
        return config
    log.info("found SRV records", domain=srv.domain, members=urls)

    if config.initial_cluster_state == "existing" and not has_data:
        return replace(config, initial_cluster=tuple((url, (url,)) for url in urls))
    if config.bootstrap_expect not in (0, len(urls)):
        raise JoinRefused(
            f"--discovery-srv={srv.domain}: --bootstrap-expect is {config.bootstrap_expect}, but the SRV records name "
            f"{len(urls)} members: {', '.join(urls)}"
        )
    return replace(config, join=urls, bootstrap_expect=len(urls))

"""Records: --discovery-srv. The peer addresses of a domain's SRV records take the place of --join.

A new member founds a cluster with all others that are named there, or joins the one that they have (founding.py). One
that was added by hand, as with etcd, asks them who it is (joining.py). A member with data only needs them to find out
where the others are now, so it starts without an answer, too.
"""

import asyncio
from dataclasses import replace

import structlog

from kvstore.discovery import DiscoveryError, find_members
from kvstore.server.members.static_join import JoinRefused
from kvstore.settings.config import ServerConfig

log = structlog.get_logger(__name__)


async def discovered(config: ServerConfig, has_data: bool) -> ServerConfig:
    """The settings with the members that the records name. Raises JoinRefused."""
    srv = config.discovery
    try:
        urls = tuple(await asyncio.to_thread(find_members, srv.domain, "server", name=srv.name, dns=srv.dns))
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

"""Opens a member's data directory, and builds its server and its transport to the peers.

A member without data first bootstraps or joins a cluster, so opening may wait long for the other members.
"""

import asyncio
from collections.abc import Coroutine
from functools import cache, partial
from typing import Any, NamedTuple

import structlog

from kvstore.audit_log.record import report_gap
from kvstore.common.memory_budget import ResponseBudget
from kvstore.common.urls import is_local, is_secure
from kvstore.member.diagnostics import open_raft_tracer
from kvstore.member.exits import OnFatal
from kvstore.member.read_failures import ReadFailureHandler
from kvstore.member.server import KvServer
from kvstore.member.tls import channel_tls, plain_peer_urls, server_tls
from kvstore.operations.recovery.bootstrap import check_backups, check_before_promise
from kvstore.rpc import make_peer_channel, make_peer_server
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import OpenMember, open_member
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.engine.cache_size import default_cache_bytes
from kvstore.store.state.mvcc.store import StoreOptions
from kvstore.version import is_compiled
from raft.transport.grpc import GrpcTransport, PeerIdentity, address_of

log = structlog.get_logger("kvstore")


class OpenedServer(NamedTuple):
    server: KvServer  # not started yet
    data: OpenMember  # the locked data directory, with its log and store


async def open_server(
    config: ServerConfig, rpc_implementation: str, stopping: asyncio.Event, on_fatal: OnFatal
) -> OpenedServer | None:
    """Return the server and its data, or None if `stopping` is set first. Raises BootstrapError."""
    read_failures = ReadFailureHandler(config, on_fatal)
    store_options = _store_options(config, read_failures)
    plain = [address_of(url) for url in plain_peer_urls(config)]
    dial = partial(make_peer_channel, implementation=rpc_implementation, tls=channel_tls(config.peer_tls))
    peer_factories: dict[str, Any] = {
        "channel_factory": dial if config.insecure else never_in_clear(dial),
        "server_factory": partial(
            make_peer_server, implementation=rpc_implementation, tls=server_tls(config.peer_tls), plain=plain
        ),
    }
    opening = open_member(
        config,
        store_options=store_options,
        before_bootstrap=check_backups,
        before_promise=check_before_promise,
        **peer_factories,
    )
    data = await _unless_stopped(opening, stopping)
    if data is None:
        return None

    report_gap(config.data_dir)  # tells the audit log if the previous run may have lost records
    read_failures.set_members(data.cluster.members())
    _log_start(data, rpc_implementation)

    identity = PeerIdentity(data.identity.cluster_id, data.identity.member_id, data.identity.instance)
    transport = GrpcTransport(identity, list(config.listen_peer_urls), **peer_factories)
    server = KvServer(config, data, transport, tracer=open_raft_tracer(config))

    def on_membership_change(_: object) -> None:
        read_failures.set_members(server.peers.table_and_pending())

    server.node.on_configuration.append(on_membership_change)
    return OpenedServer(server, data)


def never_in_clear(dial: ChannelFactory) -> ChannelFactory:
    """Return a factory that uses TLS for every peer on another machine, whatever the scheme of its URL.

    The settings have no such URL without TLS, but the membership or an SRV record may.
    """

    @cache  # so that each URL is logged once
    def secured(url: str) -> str:
        if is_secure(url) or is_local(url):
            return url
        log.error("not dialing a peer without TLS; give it an https:// URL, or set --insecure", peer_url=url)
        return f"https://{address_of(url)}"

    return lambda url, options: dial(secured(url), options)


def _store_options(config: ServerConfig, read_failures: ReadFailureHandler) -> StoreOptions:
    responses = ResponseBudget(config.max_response_memory_bytes)
    cache_bytes = config.store_cache_bytes or default_cache_bytes(config.quota_backend_bytes)
    engine = partial(Engine, on_unreadable=read_failures.handle, cache_bytes=cache_bytes)
    return StoreOptions(engine=engine, responses=responses)


async def _unless_stopped(opening: Coroutine[Any, Any, OpenMember], stopping: asyncio.Event) -> OpenMember | None:
    """Return the result of `opening`. If `stopping` is set first, cancel `opening` and return None."""
    opened = asyncio.create_task(opening)
    stopped = asyncio.create_task(stopping.wait())
    await asyncio.wait([opened, stopped], return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    if opened.done():
        return opened.result()
    opened.cancel()
    await asyncio.wait([opened])
    return None


def _log_start(data: OpenMember, rpc_implementation: str) -> None:
    identity = data.identity
    log.info(
        "starting",
        name=identity.name,
        member=f"{identity.member_id:x}",
        cluster=f"{identity.cluster_id:x}",
        boot=identity.boot,
        applied=data.store.applied_index,
        rpc=rpc_implementation,
        build="compiled" if is_compiled() else "plain",
    )

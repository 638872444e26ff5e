"""Starts an opened server with its client ports and services, and stops them in order.

    metrics port -> replay of the log -> client ports -> published -> "ready to serve client requests"

The client ports open once all entries known to be committed have been replayed. That needs no quorum, and neither do
serializable reads. A member is published when its name and URLs have gone through the log, which proves that there is a
quorum.
"""

import asyncio
import importlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from kvstore.member import umask
from kvstore.member.diagnostics import open_tracing
from kvstore.member.exits import OnFatal
from kvstore.member.opening import OpenedServer
from kvstore.member.server import KvServer
from kvstore.member.services import register
from kvstore.member.tls import server_tls
from kvstore.operations.gateway.ports import HttpPorts
from kvstore.rpc import ServerOptions, make_server
from kvstore.rpc.server.interface import RpcServer
from kvstore.settings.config import ServerConfig
from kvstore.store.access.first_user import require_logins
from kvstore.store.background import is_set_within
from kvstore.store.state.mvcc.store import StoreError

if TYPE_CHECKING:
    from kvstore.operations.gateway.app import Handovers

log = structlog.get_logger("kvstore")

STOP_GRACE_SECONDS: Final = 2.0  # how long a stop waits for calls in flight; watches are closed at once
NEW_MEMBER_SECONDS: Final = 3.0  # maximum wait for a new member to catch up before its client port opens
# This only bounds memory. It exceeds the limits of all kinds of waiting calls together, which refuse by client.
OPEN_CALLS_MAX: Final = 80_000
STREAMS_MAX: Final = 2**31 - 1  # HTTP/2's maximum; etcd's default is higher and means "no limit"


class ServingMember:
    """A server with its client ports and services. Call `serve` once, and then `close`."""

    def __init__(self, config: ServerConfig, opened: OpenedServer, rpc_implementation: str, on_fatal: OnFatal) -> None:
        self._config = config
        self._server = opened.server
        self._data = opened.data
        self._on_fatal = on_fatal

        self._rpc, self._http = _make_ports(config, self._server, rpc_implementation)
        self._tracing = open_tracing(config, self._server, self._rpc)
        self._services = register(self._rpc, self._server)
        self._services.start()

    @property
    def is_corrupt(self) -> bool:
        return self._server.corruption.damaged.is_set()

    async def serve(self, stopping: asyncio.Event, on_ready: Callable[[], None]) -> None:
        """Serve until `stopping` is set or the state is found to be corrupt. Any failure is fatal."""
        starting = asyncio.create_task(self._start(on_ready))
        failed = asyncio.create_task(self._server.replica.wait_failed())
        stopped = asyncio.create_task(stopping.wait())
        corrupt = asyncio.create_task(self._server.corruption.damaged.wait())
        stop_conditions = [failed, stopped, corrupt]

        await asyncio.wait([*stop_conditions, starting], return_when=asyncio.FIRST_COMPLETED)
        must_stop = any(condition.done() for condition in stop_conditions)
        if not must_stop:  # only the startup has finished
            error = starting.exception()
            if error is not None:
                self._on_fatal(error)
            await asyncio.wait(stop_conditions, return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            self._on_fatal(failed.result())

        for condition in stop_conditions:
            condition.cancel()
        starting.cancel()

    async def close(self) -> None:
        """Transfer leadership, let calls in flight finish, make the state durable and unlock the data directory."""
        await self._server.hand_over()
        await asyncio.gather(self._rpc.stop(STOP_GRACE_SECONDS), self._http.stop(STOP_GRACE_SECONDS))
        await self._services.stop()
        try:
            await self._server.stop()
        except (OSError, StoreError) as error:
            self._on_fatal(error)
        self._data.store.close()
        self._data.release()
        if self._tracing is not None:
            await asyncio.to_thread(self._tracing.close)

    async def _start(self, on_ready: Callable[[], None]) -> None:
        """Start the server, open its ports, and log the line that scripts wait for."""
        metrics_urls = await self._http.start_metrics()
        await self._server.start()
        if not self._was_ever_published():
            # A new member's store may be far behind. Give it time to catch up before clients connect.
            await is_set_within(self._server.replica.published, NEW_MEMBER_SECONDS)
        if self._config.auth.is_required:
            await require_logins(self._server.replica, self._server.auth)

        urls = await self._rpc.start(list(self._config.listen_client_urls))
        http_urls = await self._http.start_clients()
        umask.admit_clients([*urls, *http_urls, *metrics_urls])  # sets the permissions of Unix sockets
        optional_urls = {"http_urls": http_urls, "metrics_urls": metrics_urls}
        log.info(
            "listening",
            client_urls=urls,
            peer_urls=self._server.replica.transport.listening,
            **{name: addresses for name, addresses in optional_urls.items() if addresses},
        )

        await self._server.replica.published.wait()
        on_ready()
        log.info("ready to serve client requests", client_urls=urls)

    def _was_ever_published(self) -> bool:
        """Return whether the membership has this member's instance ID, which publishing records."""
        own_member = self._server.peers.own
        return own_member is not None and bool(own_member.instance)


def _make_ports(config: ServerConfig, server: KvServer, rpc_implementation: str) -> tuple[RpcServer, HttpPorts]:
    """Create the ports for clients. They do not listen yet."""
    tls = server_tls(config.client_tls)
    options = ServerOptions(
        max_request_bytes=config.max_request_bytes,
        max_concurrent_streams=min(config.max_concurrent_streams, STREAMS_MAX),
        pending_calls_max=OPEN_CALLS_MAX,
        tls=tls,
        relays=config.relays,
        addresses=len(config.listen_client_urls),
        measure_calls=config.measure_calls,
        responses=server.store.responses,
        uploads=server.store.responses.for_uploads(),
    )
    rpc = make_server(options, rpc_implementation)
    http = HttpPorts(config, tls, partial(_load_http, config, server, rpc))
    rpc.http1 = http.shared  # serves the HTTP/1.1 connections that arrive on the gRPC port
    server.replica.sinks.on_results = rpc.flush  # sends the responses as soon as their entries are applied
    return rpc, http


async def _load_http(config: ServerConfig, server: KvServer, rpc: RpcServer) -> Handovers:
    await asyncio.to_thread(importlib.import_module, "kvstore.member.http")  # it takes 80 ms or more
    from kvstore.member.http import make_handovers

    return make_handovers(config, server, rpc.local)

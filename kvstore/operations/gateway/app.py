"""The ASGI applications that serve HTTP/1.1 on the client port and on --listen-metrics-urls.

    /v3/                        the JSON gateway (kvstore/operations/gateway/json/rpc.py)
    /health /livez /readyz      kvstore/operations/gateway/health.py
    /version                    some clients use it to select an API version
    /metrics                    for Prometheus (kvstore/operations/gateway/metrics/)
    /debug/vars                 for debugging (kvstore/operations/gateway/variables.py)
    /ui/                        the web UI (kvstore/operations/gateway/ui.py)

Bodies and content types are the same as etcd's, byte for byte, because scripts compare them.

This module loads starlette, uvicorn and prometheus_client, which take 7 MB of memory, so it is imported lazily.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, final
from urllib.parse import urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvstore.audit_log.record import STREAM
from kvstore.operations.gateway import ui
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.audit import audited
from kvstore.operations.gateway.health import Health, failure
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.operations.gateway.metrics import CONTENT_TYPE, Metrics, Scrape
from kvstore.queues.services.topics.lag import LagMeter
from kvstore.rpc.options import REQUEST_OVERHEAD_BYTES
from kvstore.rpc.server.http1 import Http1Handover
from kvstore.store.access import Auth
from kvstore.store.membership.versions import ClusterVersions
from kvstore.store.state.checks import all_ops_max
from kvstore.store.state.mvcc.reads.range import count_keys
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.version import ETCD_VERSION

if TYPE_CHECKING:
    from kvstore.rpc.server.local import LocalMethods
    from kvstore.settings.config import ServerConfig


@final
class Handovers:
    """A member's two HTTP/1.1 servers: `clients` serves everything, and `metrics` only metrics and health."""

    def __init__(self, config: ServerConfig, pages: Pages, auth: Auth, local: LocalMethods) -> None:
        """Call this on the event loop. `local` holds the RPC methods that the JSON gateway calls."""
        bytes_max = config.max_request_bytes + REQUEST_OVERHEAD_BYTES
        gateway = Gateway(local, bytes_max, all_ops_max(config.max_txn_ops))
        with_ui = config.enable_ui and config.enable_grpc_gateway  # the web UI needs /v3/
        ui_routes = [*ui.routes(), *ui.bulk_routes(local)] if with_ui else []
        hosts = _own_hosts(config)
        access = Access(
            make_app(pages, ui_routes=ui_routes, with_metrics=config.enable_client_metrics),
            gateway if config.enable_grpc_gateway else None,
            hosts=hosts,
            origins=config.cors,
            token_header=config.auth.oidc.header if config.auth.oidc else "",
            is_stranger=auth.callers.is_stranger,
        )
        self.clients = Http1Handover(
            audited(access, STREAM.get()), uploads=local.counts.uploads, close_streams=gateway.close_streams
        )
        metrics = Access(make_app(pages, metrics_only=True), gateway=None, hosts=hosts)
        self.metrics = Http1Handover(audited(metrics, STREAM.get()))


def _own_hosts(config: ServerConfig) -> frozenset[str]:
    """Return the host names that the settings give to this member."""
    urls = (*config.advertise_client_urls, *config.initial_advertise_peer_urls)
    listed = (*config.host_whitelist, *(config.cluster_key.hosts if config.cluster_key else ()))
    return frozenset((*map(str.lower, listed), *(urlsplit(url).hostname or "" for url in urls)))


class Pages:
    """The endpoints outside /v3/, except for the web UI."""

    def __init__(
        self,
        store: MvccStore,
        versions: ClusterVersions,
        health: Health,
        metrics: Metrics,
        lag: LagMeter,
        variables: Callable[[], str],
    ) -> None:
        self._store = store
        self._versions = versions
        self.health = health
        self.metrics = metrics
        self._lag = lag
        self._variables = variables
        self._scrape_lock = asyncio.Lock()

    async def version(self, request: Request) -> Response:
        cluster = self._versions.cluster
        body = {"etcdserver": ETCD_VERSION, "etcdcluster": cluster, "storage": cluster}
        return Response(json.dumps(body, separators=(",", ":")), media_type="application/json")

    async def variables(self, request: Request) -> Response:
        return Response(self._variables(), media_type="application/json; charset=utf-8")

    async def expose(self, request: Request, *, is_client_port: bool) -> Response:
        """Serve /metrics. It needs no login, so on the client port it omits the names that a login protects."""
        with_names = not (is_client_port and self._store.auth.enabled)
        async with self._scrape_lock:  # a concurrent scrape waits here, and then reuses the cached key count
            keys = await count_keys(self._store)
            subscriptions = await self._lag.measure() if with_names else ()
            text = await self.metrics.exposition(Scrape(keys, subscriptions, with_names))
        return Response(text, headers={"content-type": CONTENT_TYPE})


def make_app(
    pages: Pages, *, metrics_only: bool = False, ui_routes: Sequence[Route] = (), with_metrics: bool = True
) -> Starlette:
    """Build the application. With `metrics_only`, for --listen-metrics-urls, it serves only metrics and health."""
    gzip = Middleware(GZipMiddleware, compresslevel=1)  # compresses 170 KB to 15 KB
    routes = [*pages.health.routes()]
    if with_metrics:
        routes.append(Route("/metrics", partial(pages.expose, is_client_port=not metrics_only), middleware=[gzip]))
    else:
        routes.append(Route("/metrics", _metrics_disabled))
    if not metrics_only:
        variables = pages.variables if with_metrics else _metrics_disabled
        routes += [Route("/version", pages.version), Route("/debug/vars", variables)]
    for route in routes:
        if route.path != "/metrics":
            assert route.methods is not None
            route.methods.discard("HEAD")  # as in etcd, these endpoints accept only GET

    routes += ui_routes
    app = Starlette(routes=routes, exception_handlers={404: _not_found, 405: _not_allowed})
    app.router.redirect_slashes = False
    return app


async def _metrics_disabled(request: Request) -> Response:
    return failure(404, "--enable-client-metrics=false turns this page off; --listen-metrics-urls serves /metrics")


async def _not_found(request: Request, error: Exception) -> Response:
    return failure(404, "404 page not found")


async def _not_allowed(request: Request, error: Exception) -> Response:
    response = failure(405, "Method Not Allowed")
    if isinstance(error, HTTPException) and error.headers:
        response.headers.update(error.headers)
    return response

"""The ports where a member serves HTTP/1.1.

--listen-client-urls        everything, on the same port as gRPC (`shared`); unless the next flag is set
--listen-client-http-urls   everything, on ports without gRPC
--listen-metrics-urls       /metrics and /health, also while the member is still starting

app.py takes time and memory to load. On the gRPC port it is loaded by the first HTTP/1.1 request, because many
members never receive one.

A "handover" is an HTTP/1.1 server without a socket of its own: listeners hand their connections over to it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, final

import structlog

from kvstore.common.descriptors import Callers

if TYPE_CHECKING:
    from kvstore.operations.gateway.app import Handovers
    from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
    from kvstore.rpc.tls import ServerTls
    from kvstore.settings.config import ServerConfig

log = structlog.get_logger(__name__)

WAITING_MAX: Final = 20_000  # maximum number of connections waiting for app.py to load, as in Http1Limits


@final
class HttpPorts:
    """Opens and closes a member's HTTP/1.1 ports, and loads their servers on first use."""

    def __init__(self, config: ServerConfig, tls: ServerTls | None, load: Callable[[], Awaitable[Handovers]]) -> None:
        self._config = config
        self._tls = tls
        self._load_handovers = load
        self._loading: asyncio.Task[Handovers] | None = None
        self._handovers: Handovers | None = None
        self._listeners: list[Http1Listener] = []
        # Serves HTTP/1.1 on the gRPC port; None if HTTP/1.1 has its own ports.
        self.shared = None if config.listen_client_http_urls else Shared(self)

    async def start_metrics(self) -> list[str]:
        urls = list(self._config.listen_metrics_urls)
        if not urls:
            return []
        tls = self._tls
        if tls is not None and tls.client_auth:
            # As in etcd, the metrics port (unlike the client port) checks the certificate against the caller's IP.
            tls = replace(tls, of_its_address=True)
        handovers = await self.handovers()
        return await self._listen(urls, handovers.metrics, tls, Callers.METRICS)

    async def start_clients(self) -> list[str]:
        urls = list(self._config.listen_client_http_urls)
        if not urls:
            return []
        handovers = await self.handovers()
        return await self._listen(urls, handovers.clients, self._tls, Callers.CLIENTS)

    async def _listen(
        self, urls: list[str], handover: Http1Handover, tls: ServerTls | None, callers: Callers
    ) -> list[str]:
        from kvstore.rpc.server.http1 import Http1Listener

        listener = Http1Listener(handover, tls, callers)
        self._listeners.append(listener)
        return await listener.start(urls)

    async def handovers(self) -> Handovers:
        """Return the HTTP/1.1 servers. The first call loads them."""
        if self._loading is None:
            self._loading = asyncio.create_task(self._load())
        return await asyncio.shield(self._loading)  # other requests may be waiting for the same task

    async def _load(self) -> Handovers:
        self._handovers = await self._load_handovers()
        return self._handovers

    async def stop(self, grace: float) -> None:
        for listener in self._listeners:
            listener.close()
        if self._loading is not None:
            await asyncio.wait([self._loading])
        if self._handovers is not None:
            await asyncio.gather(self._handovers.clients.stop(grace), self._handovers.metrics.stop(grace))


@final
class Shared:
    """Serves HTTP/1.1 on the gRPC port. Connections wait here while the first request loads the `Http1Handover`."""

    def __init__(self, ports: HttpPorts) -> None:
        self._ports = ports
        self._handover: Http1Handover | None = None
        self._waiting: list[tuple[asyncio.Transport, bytes]] = []
        self._loading: asyncio.Task[None] | None = None

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        """The ASGI application, for HTTP/2 requests that are not gRPC."""
        handovers = await self._ports.handovers()
        await handovers.clients.app(scope, receive, send)

    def take(self, transport: asyncio.Transport, received: bytes) -> None:
        """Take over a connection from which `received` has already been read."""
        if self._handover is not None:
            self._handover.take(transport, received)
            return

        has_failed_to_load = self._loading is not None and self._loading.done()
        if has_failed_to_load or len(self._waiting) >= WAITING_MAX:
            transport.abort()
            return

        transport.pause_reading()
        self._waiting.append((transport, received))
        if self._loading is None:
            self._loading = asyncio.create_task(self._load())

    async def _load(self) -> None:
        try:
            self._handover = (await self._ports.handovers()).clients
        except Exception:  # for example, the installation changed after the start; gRPC still works
            log.exception("could not load the HTTP/1.1 server")

        waiting = self._waiting
        self._waiting = []
        for transport, received in waiting:
            if transport.is_closing():
                continue
            if self._handover is None:
                transport.abort()
            else:
                transport.resume_reading()
                self._handover.take(transport, received)

    async def stop(self, grace: float) -> None:
        """Accept no more requests."""
        if self._loading is not None:
            await self._loading
        if self._handover is not None:
            await self._handover.stop(grace)

"""Ports that serve only HTTP/1.1, such as those of --listen-metrics-urls."""

import asyncio
from functools import partial
from typing import final

from kvstore.common.descriptors import Callers
from kvstore.common.urls import is_secure
from kvstore.rpc.address import host_port
from kvstore.rpc.live_tls import LiveTls
from kvstore.rpc.server.accepting import Listener
from kvstore.rpc.server.http1.handover import Http1Handover
from kvstore.rpc.server.sockets import bound_url, can_listen, listen, port_of, remove_file
from kvstore.rpc.tls import ServerTls


@final
class Http1Listener:
    """Listens on HTTP/1.1-only ports. Listeners may share an Http1Handover, so closing one does not stop it."""

    def __init__(
        self, handover: Http1Handover, tls: ServerTls | None = None, callers: Callers = Callers.CLIENTS
    ) -> None:
        self._handover = handover
        self._callers = callers
        self._tls = tls
        self._listeners: list[Listener] = []
        self._reloading: asyncio.Task[None] | None = None

    async def start(self, urls: list[str]) -> list[str]:
        """Listen and return the URLs with their actual ports.

        Raises OSError if a port is in use, and ssl.SSLError if the TLS files are unusable.
        """
        live_tls = self._load_tls() if any(is_secure(url) for url in urls) else None
        seconds = self._handover.limits.handshake_seconds

        bound_urls = []
        for url in urls:
            address = host_port(url)
            await can_listen(address)
            sockets = listen(address)
            tls = live_tls if is_secure(url) else None
            protocol = partial(self._handover.protocol, None if tls is None else tls.admission)
            for listening in sockets:
                self._listeners.append(Listener(listening, protocol, self._callers, tls=tls, handshake_seconds=seconds))
            bound_urls.append(bound_url(url, port_of(sockets[0])))

        if live_tls is not None:
            self._reloading = asyncio.create_task(live_tls.keep_fresh())
        return bound_urls

    def close(self) -> None:
        """Stop accepting connections. Open connections are not affected."""
        if self._reloading is not None:
            self._reloading.cancel()
        for listener in self._listeners:
            remove_file(listener.socket)
            listener.close()
        self._listeners.clear()

    def _load_tls(self) -> LiveTls:
        if self._tls is None:
            raise ValueError("https:// needs a certificate and its key")
        return LiveTls(self._tls, ("http/1.1",))  # these ports cannot serve h2

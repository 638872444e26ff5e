"""Hands HTTP/1.1 connections to uvicorn's protocol classes, and stops them gracefully."""

import asyncio
import logging
from collections.abc import Callable
from email.utils import formatdate
from functools import partial
from typing import Any, final

from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from kvstore.common.memory_budget import ResponseBudget
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.server.http1.connection import Connection
from kvstore.rpc.server.http1.slots import Http1Limits, Slots
from kvstore.rpc.server.http1.websocket import WebSocket


@final
class Http1Handover:
    """Serves HTTP/1.1 connections with an ASGI 3 application that has no lifespan. Create it on the event loop."""

    def __init__(
        self,
        app: Any,
        limits: Http1Limits | None = None,
        uploads: ResponseBudget | None = None,
        close_streams: Callable[[], None] | None = None,
    ) -> None:
        """Configure uvicorn to serve `app`.

        Incomplete WebSocket messages count against the memory budget `uploads` here, because the application cannot see
        them. `stop` calls `close_streams`, since the application's streams would otherwise use up the grace period.
        """
        self.app = app
        self._close_streams = close_streams
        self.limits = limits or Http1Limits()
        self._uploads = uploads or ResponseBudget.unlimited()
        self._state = ServerState()
        self.slots = Slots(self.limits, on_poll=self._update_date)
        self._config = Config(
            self._serve,
            http=HttpToolsProtocol,
            ws=partial(WebSocket, self.slots, self._uploads),  # type: ignore[arg-type]  # uvicorn calls it like a class
            ws_max_size=self.limits.websocket_bytes_max,
            ws_per_message_deflate=False,  # a few compressed bytes could expand to a huge message
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level=logging.ERROR,  # do not log errors that clients cause
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=self.limits.idle_seconds,
        )
        self._config.load()
        self._loop = asyncio.get_running_loop()

    def _update_date(self) -> None:
        self._state.default_headers = [(b"date", formatdate(usegmt=True).encode())]

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        try:
            await self.app(scope, receive, send)
        except asyncio.CancelledError:
            if not self.slots.is_stopping:  # uvicorn would log a traceback for each request that `stop` cancels
                raise

    def protocol(self, admission: Admission | None = None) -> asyncio.Protocol:
        """Create the protocol for a new connection. `admission` checks client certificates."""
        return Connection(self.slots, self._uploads, self._config, self._state, self._loop, admission)

    def take(self, transport: asyncio.Transport, first_bytes: bytes) -> None:
        """Take over a connection after `first_bytes` were read from it. Its old protocol is not called again."""
        protocol = self.protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if first_bytes and not transport.is_closing():
            protocol.data_received(first_bytes)

    async def stop(self, grace: float) -> None:
        """Refuse new requests, give those in progress `grace` seconds, and then close the connections."""
        self.slots.is_stopping = True
        if self._close_streams is not None:
            self._close_streams()
        await self.slots.close_all(grace)

        tasks = list(self._state.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

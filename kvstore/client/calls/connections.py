"""Owns the connections of a client: one `Endpoint` for each URL that it has used.

This includes members outside the client's pool, such as the one in `client.status("10.0.0.7:2379")`.
"""

import asyncio
import os
import weakref
from collections.abc import Callable
from typing import Any, final

from kvstore.client.calls.ancestry import Ancestry
from kvstore.client.calls.credentials import Credentials
from kvstore.client.calls.endpoint import Endpoint


@final
class Connections:
    def __init__(self, make_channel: Callable[[str], Any], credentials: Credentials | None) -> None:
        self.ancestry = Ancestry()
        self._on_connect: Callable[[], None] | None = None
        self._make_channel = make_channel
        self._credentials = credentials
        self._by_url: dict[str, Endpoint] = {}

    def get(self, url: str) -> Endpoint:
        """Return the endpoint for a URL, and create it on first use."""
        if url not in self._by_url:
            self._by_url[url] = Endpoint(
                url, self._make_channel, self._credentials, self._report_connect, self.ancestry
            )
        return self._by_url[url]

    def notify_on_connect(self, callback: Callable[[], None]) -> None:
        """Run `callback` whenever a call needs to connect to any endpoint."""
        self._on_connect = callback

    def _report_connect(self) -> None:
        if self._on_connect is not None:
            self._on_connect()

    async def discard_if_disconnected(self, url: str) -> None:
        """Close a channel that would redial for ever. A connected channel stays, since calls may still be using it."""
        endpoint = self._by_url.get(url)
        if endpoint is not None and not endpoint.has_live_channel:
            del self._by_url[url]
            await endpoint.close()

    async def close(self) -> None:
        # Stop all probes before closing any channel, because a probe also opens the channels of other endpoints.
        for endpoint in self._by_url.values():
            endpoint.hang_detector.close()
        for endpoint in list(self._by_url.values()):
            await endpoint.close()

    def close_when_dropped(self, owner: object, loop: asyncio.AbstractEventLoop) -> None:
        """Close the connections on their loop when `owner` is garbage-collected, but not in a forked child."""
        pid = os.getpid()

        def close() -> None:
            if pid == os.getpid():
                asyncio.run_coroutine_threadsafe(self.close(), loop)

        finalizer = weakref.finalize(owner, close)
        finalizer.atexit = False

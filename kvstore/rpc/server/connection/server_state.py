"""What all HTTP/2 connections of one native server share: options, timers, limits and the set of connections.

Connections and streams reach it as `session.shared`. The server uses it to visit its connections, as when it stops:

    for session in list(shared.sessions):
        session.drain()
    await shared.wait_idle(grace)
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol, final

from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.connection.api_versions import CallsBegun
from kvstore.rpc.server.connection.reading import SLOW_REST_SECONDS, SLOW_TURN_WEIGHT, ReadingTurns
from kvstore.rpc.server.connection.routing import Method, ServerStream
from kvstore.rpc.server.interface import Http1
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.session import Flusher


class OpenSession(Protocol):
    """What the server needs from each of its HTTP/2 connections. ServerSession implements it."""

    streams: dict[int, ServerStream]
    calls_begun: CallsBegun

    def abort_if_unreachable(self, now: float) -> None: ...
    def drain(self) -> None: ...
    def flush(self) -> None: ...
    def close(self, reason: str) -> None: ...


@final
class ServerState:
    """The state that all connections of a server share, including the set of connections."""

    def __init__(self, options: ServerOptions, find_method: Callable[[bytes], Method]) -> None:
        """`find_method` returns the handler of a path."""
        self.options = options
        self.find_method = find_method
        self.loop = asyncio.get_running_loop()
        self.flusher = Flusher(self.loop)  # writes all output at the end of an event loop iteration
        self.deadlines = Deadlines(self.loop)
        self.turns = ReadingTurns(options.reading_turn_weight, self.loop.call_soon)
        self.slow_turns = ReadingTurns(SLOW_TURN_WEIGHT, partial(self.loop.call_later, SLOW_REST_SECONDS))
        self.http1: Http1 | None = None  # takes over the connections that are not HTTP/2
        self.asgi: Method | None = None  # serves non-gRPC requests over TLS
        self.calls_open = 0  # calls in progress
        self.calls_max = options.pending_calls_max
        self.sessions: dict[OpenSession, None] = {}  # an ordered set
        self.accepted: set[asyncio.Transport] = set()  # connections that may still turn out to be HTTP/1.1
        self.is_stopping = False
        self._versions: Counter[tuple[str, str]] = Counter()  # the call counts of closed sessions
        self._idle: asyncio.Future[None] | None = None

    async def wait_idle(self, seconds: float) -> None:
        """Wait until no stream is open, or for at most `seconds`."""
        if self._is_busy():
            self._idle = self.loop.create_future()
            await asyncio.wait([self._idle], timeout=seconds)

    def notify_if_idle(self) -> None:
        """Wake `wait_idle` if the last stream has closed."""
        if self._idle is None or self._idle.done():
            return
        if not self._is_busy():
            self._idle.set_result(None)

    def _is_busy(self) -> bool:
        return any(session.streams for session in self.sessions)

    def forget(self, session: OpenSession) -> None:
        """Remove a closed connection, but keep its call counts."""
        if session in self.sessions:
            del self.sessions[session]
            session.calls_begun.add_to(self._versions)
        self.notify_if_idle()

    def versions(self) -> Counter[tuple[str, str]]:
        """Return the number of calls by type (unary or stream) and by the API version that the client reports."""
        total = Counter(self._versions)
        for session in self.sessions:
            session.calls_begun.add_to(total)
        return total

"""Delay the acknowledgement of the pings with which a client measures its bandwidth.

grpc-go sends such a ping after every response unless one is outstanding, so prompt acknowledgements would double the
system calls on both sides. The delay is harmless: these pings only tune the client's receive window, and the session
acknowledges them at once if it has data queued.
"""

from typing import Final, final

from kvstore.rpc.http2.connection import Connection
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.session import Http2Session

PING_ACK_DELAY_SECONDS: Final = 0.2


@final
class DelayedPingAck:
    """The timer for the acknowledgement that one connection owes."""

    def __init__(self, connection: Connection, deadlines: Deadlines) -> None:
        self._connection = connection
        self._deadlines = deadlines
        # Set only while the timer runs, since a lasting reference to the session would form a cycle.
        self._waiting_session: Http2Session | None = None

    def schedule(self, session: Http2Session, now: float) -> None:
        """Start the timer, unless it is running."""
        if self._waiting_session is None:
            self._waiting_session = session
            self._deadlines.add(self, now + PING_ACK_DELAY_SECONDS)

    def expire(self) -> None:
        """Called by Deadlines when the delay is over."""
        session = self._waiting_session
        self._waiting_session = None
        self._connection.acknowledge_bandwidth_ping()
        if session is not None:
            session.schedule_flush()

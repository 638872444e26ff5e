"""Detect a dead connection sooner than keepalive does.

A new call starts a timer. With an interval of one second, and a server that sends nothing:

    0 s    a call begins
    1 s    the server is pinged
    2 s    `on_unresponsive` is called, and again every second until something arrives

Any data from the server counts as a response. The timer then stops, unless another call has begun in the meantime.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from kvstore.rpc.client.backlog import undelivered_bytes
from kvstore.rpc.wire.session import Session

PING_PAYLOAD: Final = b"kvstore?"
# If the client has sent more than this since it last received data, it is assumed to be uploading a large request.
SMALL_REQUEST_BYTES: Final = 64 * 1024
# etcd and kvstore close a connection if the client pings too often while they send no data. So after QUICK_PINGS_MAX
# pings without data from the server, the probe leaves PING_SECONDS_MIN between its pings.
PING_SECONDS_MIN: Final = 5.5
QUICK_PINGS_MAX: Final = 2


@final
class Probe:
    """Pings the server of one session when a call gets no response, and reports if the ping gets none either."""

    def __init__(self, session: Session, interval_seconds: float, on_unresponsive: Callable[[], None]) -> None:
        self._session = session
        self._interval_seconds = interval_seconds
        self._on_unresponsive = on_unresponsive
        self._loop = asyncio.get_running_loop()
        self._probed_at: float | None = None  # when the probe sent the ping that it is waiting for
        self._last_ping_at = 0.0  # when the last ping of any kind was sent, including keepalive pings
        self.timer: asyncio.TimerHandle | None = None

        # The session sets the next three attributes directly, which saves method calls for each request.
        self.has_new_call = False  # a call has begun since the timer was started
        self.sent_bytes_at_last_read = 0
        self.pings_without_data = 0  # reset by each DATA frame from the server

    @property
    def is_unanswered(self) -> bool:
        """Whether the probe has pinged the server, and nothing has arrived since."""
        return self._probed_at is not None and self._session.idle_since < self._probed_at

    def count_ping(self) -> None:
        self.pings_without_data += 1
        self._last_ping_at = self._loop.time()

    def start_timer(self) -> None:
        session = self._session
        self.has_new_call = False
        delivered_bytes = session.sent_bytes - undelivered_bytes(session.transport)
        self.timer = self._loop.call_later(self._interval_seconds, self._on_timer, session.idle_since, delivered_bytes)

    def stop(self) -> None:
        if self.timer is not None:
            self.timer.cancel()

    def _on_timer(self, idle_since_at_start: float, delivered_bytes_at_start: int) -> None:
        """Check for progress since the timer was started. Without any, ping the server or report it as unresponsive.

        Progress means that data has arrived, or that an upload has advanced. Sent bytes count as delivered once TCP has
        acknowledged them.
        """
        session = self._session
        self.timer = None
        if session.is_closed:
            return
        has_responded = session.idle_since != idle_since_at_start
        if has_responded and not self.has_new_call:
            return

        now = self._loop.time()
        bytes_in_transit = undelivered_bytes(session.transport)
        delivered_bytes = session.sent_bytes - bytes_in_transit
        is_uploading = bytes_in_transit > 0 and delivered_bytes > delivered_bytes_at_start
        if has_responded or is_uploading:  # on a slow link, a ping waits behind an upload
            self._probed_at = None
        elif self.is_unanswered:
            # A nearby TCP proxy acknowledges an upload at once, and may still be forwarding it. The ping is then queued
            # behind the upload, so the missing response does not show that the server is unresponsive.
            has_sent_upload = session.sent_bytes - self.sent_bytes_at_last_read > SMALL_REQUEST_BYTES
            may_be_in_proxy = has_sent_upload and bytes_in_transit == 0
            if not may_be_in_proxy:
                self._on_unresponsive()
        elif self._may_ping(now):
            self._probed_at = now
            session.ping(PING_PAYLOAD)
            session.schedule_flush()
        self.start_timer()

    def _may_ping(self, now: float) -> bool:
        return self.pings_without_data < QUICK_PINGS_MAX or now >= self._last_ping_at + PING_SECONDS_MIN

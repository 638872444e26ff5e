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
from kvstore.rpc.wire.session import Http2Session

PING_PAYLOAD: Final = b"kvstore?"
# If the client has sent more than this since it last received data, it is assumed to be uploading a large request.
SMALL_REQUEST_BYTES: Final = 64 * 1024
# etcd and kvstore close a connection if the client pings too often while they send no data. So after QUICK_PINGS_MAX
# pings without data from the server, the probe leaves PING_SECONDS_MIN between its pings.
PING_SECONDS_MIN: Final = 5.5
QUICK_PINGS_MAX: Final = 2


@final
class Probe:
    """Pings the server of one session when a call gets no response, and reports if the ping gets none either.

    The session keeps the probe informed. For speed, it reports frequent events by assignment:

        a call begins        it sets `has_new_call`, and calls `start_timer` unless `timer` is running
        any bytes arrive     it sets `sent_bytes_at_last_read`
        a DATA frame comes   it sets `pings_without_data` to 0
        it sends any ping    it calls `count_ping`
    """

    def __init__(self, session: Http2Session, interval_seconds: float, on_unresponsive: Callable[[], None]) -> None:
        self._session = session
        self._interval_seconds = interval_seconds
        self._on_unresponsive = on_unresponsive
        self._loop = asyncio.get_running_loop()
        self._probed_at: float | None = None  # when the probe sent the ping that it is waiting for
        self._last_ping_at = 0.0  # when the last ping of any kind was sent, including keepalive pings
        self.timer: asyncio.TimerHandle | None = None

        # The state of the session when the timer was started, against which progress is measured.
        self._last_activity_at_start = 0.0  # its `idle_since`, a time that advances whenever data arrives
        self._delivered_bytes_at_start = 0  # the sent bytes that TCP had acknowledged

        self.has_new_call = False  # a call has begun since the timer was started
        self.sent_bytes_at_last_read = 0
        self.pings_without_data = 0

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
        self._last_activity_at_start = session.idle_since
        self._delivered_bytes_at_start = session.sent_bytes - undelivered_bytes(session.transport)
        self.timer = self._loop.call_later(self._interval_seconds, self._on_timer)

    def stop(self) -> None:
        if self.timer is not None:
            self.timer.cancel()

    def _on_timer(self) -> None:
        """Without progress since the timer was started, ping the server, or report that a ping is unanswered."""
        self.timer = None
        if self._session.is_closed:
            return
        has_responded = self._session.idle_since != self._last_activity_at_start
        if has_responded and not self.has_new_call:
            return

        bytes_in_transit = undelivered_bytes(self._session.transport)
        if has_responded or self._is_uploading(bytes_in_transit):
            self._probed_at = None
        elif not self.is_unanswered:
            self._ping_if_allowed()
        elif not self._may_be_in_proxy(bytes_in_transit):
            self._on_unresponsive()
        self.start_timer()

    def _is_uploading(self, bytes_in_transit: int) -> bool:
        """Whether an upload is advancing. On a slow link, a ping would wait behind it."""
        delivered_bytes = self._session.sent_bytes - bytes_in_transit
        return bytes_in_transit > 0 and delivered_bytes > self._delivered_bytes_at_start

    def _may_be_in_proxy(self, bytes_in_transit: int) -> bool:
        """Whether the ping may be queued behind an upload that a TCP proxy has acknowledged but not yet forwarded."""
        has_sent_upload = self._session.sent_bytes - self.sent_bytes_at_last_read > SMALL_REQUEST_BYTES
        return has_sent_upload and bytes_in_transit == 0

    def _ping_if_allowed(self) -> None:
        now = self._loop.time()
        if self.pings_without_data < QUICK_PINGS_MAX or now >= self._last_ping_at + PING_SECONDS_MIN:
            self._probed_at = now
            self._session.ping(PING_PAYLOAD)  # which calls `count_ping`
            self._session.schedule_flush()

"""The client's stream for a call with one response, such as a put or a get."""

from typing import Any, final

from kvstore.errors import Code, KvError
from kvstore.rpc.client.nghttp2 import Headers
from kvstore.rpc.client.status import DEADLINE_EXCEEDED, NO_MESSAGE, TWO_MESSAGES, Status
from kvstore.rpc.client.stream import OK, Method, Stream
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.wire.framing import PREFIX_BYTES

log = LazyLogger(__name__)


@final
class UnaryResponse(Stream):
    """A stream with one response message. Received data is acknowledged immediately."""

    __slots__ = ("_is_wakeup_pending", "message", "response")

    def __init__(self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool) -> None:
        super().__init__(method, timeout, metadata_headers, wait_for_ready)
        self.message: bytes | None = None  # the response as received
        self.response: Any = None  # the deserialized response, once the call has succeeded
        self._is_wakeup_pending = False

    def start_with_wakeup(self, request: Any, wake_seconds: float) -> None:
        """Send a request. If the call is still running after `wake_seconds`, wake its waiters without failing it.

        This replaces `start` for a caller that wants to react to a slow server without paying for a second timer. The
        call's timer is set to `wake_seconds` first, and then to the deadline.
        """
        timeout = self.timeout
        assert timeout is not None
        method = self.method
        now = method.loop.time()
        self.deadline = now + timeout
        self.unary_request = self.frame_or_fail(request)
        if self.unary_request is not None:
            self._is_wakeup_pending = wake_seconds < timeout
            self.deadline_bucket = method.deadlines.add(self, now + wake_seconds)
            method.start_call(self)

    def expire(self) -> None:
        """Handle the call's timer, which marks either the wakeup or the deadline."""
        if self._is_wakeup_pending and not self.is_finished:
            self._is_wakeup_pending = False
            self.deadline_bucket = self.method.deadlines.add(self, self.deadline)
            self.wake()
        else:
            self.reset_and_end(*DEADLINE_EXCEEDED)

    def on_data(self, data: bytes) -> int:
        size = len(data)
        # Nearly all responses are one uncompressed message in one frame. Its prefix is a compression flag (one byte)
        # and a big-endian length (four bytes), and is parsed inline for speed.
        is_first_frame = self.message is None and self.deframer is None
        if is_first_frame and size >= PREFIX_BYTES and data[0] == 0:
            message_bytes = data[1] << 24 | data[2] << 16 | data[3] << 8 | data[4]
            if message_bytes == size - PREFIX_BYTES and message_bytes <= self.method.receive_bytes_max:
                self.message = data[PREFIX_BYTES:]
                return size

        for message in self._deframe(data):
            if self.message is not None:
                raise KvError(*TWO_MESSAGES)
            self.message = message
        return size

    def on_trailers(self, status: Status, headers: Headers) -> None:
        code, details = status
        if code is not OK:
            self.end(code, details, headers)
            return
        message = self.message
        if message is None:
            self.end(*NO_MESSAGE, headers)
            return

        deserialize = self.method.deserialize
        try:
            self.response = message if deserialize is None else deserialize(message)
        except Exception:
            log.exception("response deserializer failed", method=self.method.path)
            code = Code.INTERNAL
            details = "Exception deserializing response!"
        self.end(code, details, headers)

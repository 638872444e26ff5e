"""The client's stream for a call with many responses, such as a watch."""

from collections import deque
from typing import Final, final

from kvstore.errors import Code
from kvstore.rpc.client.nghttp2 import Headers
from kvstore.rpc.client.status import Status
from kvstore.rpc.client.stream import Method, Stream

ACKNOWLEDGE_BATCH_BYTES: Final = 64 * 1024  # while the inbox has messages, acknowledge in steps of this size


@final
class ResponseStream(Stream):
    """A stream of response messages, which count against the flow-control window until the caller reads them.

    While the inbox is empty, the bytes of a partial message are acknowledged immediately. Without that exception, a
    message larger than the window could never arrive.
    """

    __slots__ = ("bytes_to_acknowledge", "inbox", "partial_bytes", "pending_status")

    def __init__(self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool) -> None:
        super().__init__(method, timeout, metadata_headers, wait_for_ready)
        self.inbox: deque[tuple[bytes, int]] = deque()  # messages, with the bytes to acknowledge for each
        self.partial_bytes = 0  # unacknowledged bytes of the incomplete message
        self.bytes_to_acknowledge = 0  # collected for the next call of `_acknowledge`
        self.pending_status: tuple[Status, Headers] | None = None  # held back until all messages are read

    def on_data(self, data: bytes) -> int:
        """Put complete messages into the inbox, and return the number of bytes to acknowledge now."""
        size = len(data)
        messages = self._deframe(data)
        if not messages and not self.inbox:
            return size  # the caller has nothing to read until more arrives
        if not messages:
            self.partial_bytes += size
            return 0

        unacknowledged_bytes = self.partial_bytes + size
        self.partial_bytes = 0
        inbox = self.inbox
        # All of these bytes are acknowledged when the last of the messages is read.
        for message in messages[:-1]:
            inbox.append((message, 0))
        inbox.append((messages[-1], unacknowledged_bytes))
        self.wake()
        return 0

    def on_trailers(self, status: Status, headers: Headers) -> None:
        # The status is normally held back until the caller has read all messages. An expired deadline is reported at
        # once and drops the unread messages, as it would if our own timer had fired before the server's.
        code, _ = status
        has_expired = self.has_deadline and code is Code.DEADLINE_EXCEEDED
        if has_expired or not self.inbox:
            self.end(*status, headers)
            return
        self.pending_status = (status, headers)
        self._stop_transfer()
        self.wake()  # in a bidirectional call, `write` may be waiting for room that will never come

    def take(self) -> bytes:
        """Remove and return the oldest message. The inbox must not be empty.

        This reopens the flow-control window. After the last message, it reports a status that was held back.
        """
        message, size = self.inbox.popleft()
        self.bytes_to_acknowledge += size
        if not self.inbox:
            self.bytes_to_acknowledge += self.partial_bytes  # so that the rest of that message can arrive
            self.partial_bytes = 0
            self._acknowledge()
            if self.pending_status is not None:
                status, headers = self.pending_status
                self.end(*status, headers)
        elif self.bytes_to_acknowledge >= ACKNOWLEDGE_BATCH_BYTES:
            self._acknowledge()
        return message

    def end(self, code: Code, details: str, trailers: Headers = ()) -> None:
        """Drop the unread messages, acknowledge their bytes, and report the status."""
        has_unacknowledged = bool(self.inbox) or self.partial_bytes > 0 or self.bytes_to_acknowledge > 0
        if has_unacknowledged and not self.is_finished:
            # Dropped bytes also occupy the connection's window, which other calls need.
            self.bytes_to_acknowledge += self.partial_bytes + sum([size for _, size in self.inbox])
            self.partial_bytes = 0
            self.inbox.clear()
            self._acknowledge()
        super().end(code, details, trailers)

    def _acknowledge(self) -> None:
        """Return the collected bytes to the flow-control window, so that the server may send more."""
        size = self.bytes_to_acknowledge
        self.bytes_to_acknowledge = 0
        if size and self.session is not None:
            self.session.acknowledge(size, self.stream_id)

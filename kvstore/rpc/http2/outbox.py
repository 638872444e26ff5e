"""The server's outgoing frames on one connection, with flow control (RFC 9113 section 5.2).

Small data that fits the client's windows is framed immediately. Other data waits in a queue per stream, without being
copied. The queues are served round-robin, one frame at a time. Trailers wait only for the data before them.

A stream is open while it has an entry in `send_windows`. `Streams` adds the entry when the request arrives.
Sending on a closed stream is not an error and has no effect.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Final, final

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.rpc.http2.frames import (
    CONNECTION_ID,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_PREFIX,
    FRAME_PREFIX_BYTES,
    HEADERS,
    INITIAL_WINDOW,
    NO_FLAGS,
    PAYLOAD_BYTES_MAX,
    UINT31_MAX,
    Reason,
    Violation,
    frame,
)
from kvstore.rpc.http2.hpack import NO_TABLE, encode
from kvstore.rpc.wire.metadata import Headers

FRAMED_BYTES_MAX: Final = 256 * 1024  # maximum bytes of unsent frames; further data stays in the stream queues
# The headers of every gRPC response, and the trailers of a successful one.
RESPONSE: Final[Headers] = ((b":status", b"200"), (b"content-type", b"application/grpc"))
OK: Final[Headers] = ((b"grpc-status", b"0"),)

# A small unary response is three frames, in which only the stream ID, the sizes and the message vary:
#
#     HEADERS (RESPONSE) | DATA (gRPC prefix, message) | HEADERS (OK)
#
# The rest is precomputed. In a Struct format, "x" is a zero byte that takes no argument.
_RESPONSE_BLOCK: Final = encode(RESPONSE)
_OK_BLOCK: Final = encode(OK)
_STREAM_ID_OFFSET: Final = 5  # a frame starts with its size, type and flags, which are the same for every call
_RESPONSE_START: Final = frame(HEADERS, END_HEADERS, 0, _RESPONSE_BLOCK)[:_STREAM_ID_OFFSET]
_OK_START: Final = frame(HEADERS, END_HEADERS | END_STREAM, 0, _OK_BLOCK)[:_STREAM_ID_OFFSET]
_pack_before_message: Final = Struct(
    f">5sI{len(_RESPONSE_BLOCK)}s"  # the HEADERS frame: start, stream ID, header block
    "xH"  # the DATA frame's size in three bytes, of which a small frame needs two
    "xxI"  # the DATA frame's type (0), flags (0) and stream ID
    "xI"  # the gRPC prefix: compression flag (0), message length
).pack
_pack_after_message: Final = Struct(f">5sI{len(_OK_BLOCK)}s").pack  # the HEADERS frame with the trailers
_MESSAGE_PREFIX: Final = Struct(">xI")  # the gRPC prefix alone
_MESSAGE_PREFIX_BYTES: Final = 5


def _ignore(stream_id: int) -> None:
    pass


@final
class _Queue:
    """The data of one stream that waits for a flow-control window."""

    __slots__ = ("bodies", "ends_stream", "memory", "offset", "size", "trailers")

    def __init__(self, memory: Backlog) -> None:
        self.memory = memory  # the memory in use; a body counts in full until its last byte is sent
        self.bodies: deque[bytes] = deque()
        self.offset = 0  # bytes of the first body that have been sent
        self.size = 0  # bytes that are still to be sent
        self.ends_stream = False  # the stream ends after the queued data
        self.trailers: Headers = ()

    def take(self, size: int, parts: list[bytes | memoryview]) -> None:
        """Move the next bytes to `parts`, without copying them."""
        self.size -= size
        while size:
            body = self.bodies[0]
            end = min(self.offset + size, len(body))
            if end - self.offset == len(body):
                parts.append(body)
            else:
                parts.append(memoryview(body)[self.offset : end])
            size -= end - self.offset
            self.offset = end
            if end == len(body):
                self.bodies.popleft()
                self.memory.add(-len(body))
                self.offset = 0


@final
class FrameOutbox:
    """Builds the frames that the server sends, and queues the data that flow control does not yet allow."""

    def __init__(self, budget: ResponseBudget, abort: Callable[[int], None]) -> None:
        """`abort` is called to reset a stream when the memory budget drops that stream's queue."""
        self._budget = budget
        self._abort = abort
        self.send_windows: dict[int, int] = {}  # the send window of every stream that is still open
        self.initial_window = INITIAL_WINDOW  # the send window of a new stream
        # The IDs of the streams whose last frame has been built. The connection empties this list.
        self.finished_streams: list[int] = []
        self.framed_bytes = 0  # the bytes in `_frames`, which are ready for the socket
        self.queued_bytes = 0  # the bytes in `_queues`, which are not framed yet
        self.must_confirm_table_size = False  # the next header block must confirm the client's new HPACK table size
        self._frames: list[bytes | memoryview] = []
        self._connection_window = INITIAL_WINDOW
        self._queues: dict[int, _Queue] = {}  # by stream ID; an empty queue is removed
        self._round_robin: deque[int] = deque()  # the round-robin order of all queues that are not stalled
        self._stalled: set[int] = set()  # streams blocked by their own window

    # For streams

    def send_unary_response(self, stream_id: int, message: bytes) -> None:
        """Send the complete response of a successful unary gRPC call."""
        size = len(message) + _MESSAGE_PREFIX_BYTES
        if self._can_frame_now(stream_id, size) and not self.must_confirm_table_size:
            front = _pack_before_message(
                _RESPONSE_START,  # the HEADERS frame
                stream_id,
                _RESPONSE_BLOCK,
                size,  # the DATA frame
                stream_id,
                len(message),  # the gRPC prefix
            )
            frames = front + message + _pack_after_message(_OK_START, stream_id, _OK_BLOCK)
            self._frames.append(frames)
            self.framed_bytes += len(frames)
            self._connection_window -= size
            del self.send_windows[stream_id]
            self.finished_streams.append(stream_id)
        else:
            self.send_unary_response_in_parts(stream_id, [message])

    def send_unary_response_in_parts(self, stream_id: int, parts: list[bytes]) -> None:
        """Send a large unary response. Its parts are never joined, and each is freed when it has been sent."""
        if stream_id in self.send_windows:
            self._send_header_block(stream_id, _RESPONSE_BLOCK, NO_FLAGS)
            self._enqueue(stream_id, _MESSAGE_PREFIX.pack(sum([len(part) for part in parts])))
            for part in parts:
                self._enqueue(stream_id, part)
            self.end_stream(stream_id, OK)

    def send_headers(self, stream_id: int, headers: Headers) -> None:
        if stream_id in self.send_windows:
            self._send_header_block(stream_id, encode(headers), NO_FLAGS)

    def send_data(self, stream_id: int, body: bytes) -> None:
        if body and stream_id not in self._queues and self._can_frame_now(stream_id, len(body)):
            self._begin_data(stream_id, len(body))
            self._frames.append(body)
        else:
            self._enqueue(stream_id, body)

    def end_stream(self, stream_id: int, headers: Headers = ()) -> None:
        """Finish a stream. `headers` are the trailers, or the whole response if nothing has been sent yet."""
        queue = self._queues.get(stream_id)
        if queue is not None:
            if not queue.ends_stream:
                queue.ends_stream = True
                queue.trailers = headers
            return

        was_open = self.drop_stream(stream_id)
        if was_open:
            if headers:
                self._send_header_block(stream_id, encode(headers), END_STREAM)
            else:
                self.send_frame(DATA, END_STREAM, stream_id, b"")
            self.finished_streams.append(stream_id)

    def send_only_headers(self, stream_id: int, block: bytes) -> None:
        """Finish a stream on which nothing has been sent, with headers that are already encoded."""
        if self.drop_stream(stream_id):
            self._send_header_block(stream_id, block, END_STREAM)
            self.finished_streams.append(stream_id)

    def queued_bytes_of(self, stream_id: int) -> int:
        """Return the number of bytes that are queued on the stream."""
        queue = self._queues.get(stream_id)
        return 0 if queue is None else queue.size

    # For the connection

    def send_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        encoded = frame(kind, flags, stream_id, payload)
        self._frames.append(encoded)
        self.framed_bytes += len(encoded)

    def drop_stream(self, stream_id: int) -> bool:
        """Drop a stream and its queued data. Return whether it was open."""
        queue = self._queues.pop(stream_id, None)
        if queue is not None:
            self.queued_bytes -= queue.size
            queue.memory.close()
            self._stalled.discard(stream_id)
            # Remove dropped streams from the round-robin order, where they could otherwise pile up.
            if len(self._round_robin) > 2 * len(self._queues):
                self._round_robin = deque([queued_id for queued_id in self._round_robin if queued_id in self._queues])
        return self.send_windows.pop(stream_id, None) is not None

    def close(self) -> None:
        """Drop all queues after the connection closes. Also drop the `abort` callback to break a reference cycle."""
        self._abort = _ignore
        for stream_id in list(self._queues):
            self.drop_stream(stream_id)
        self.send_windows.clear()

    def adjust_window(self, stream_id: int, size: int) -> None:
        """Change the window of a stream or of the connection. `size` may be negative. Raises Violation."""
        if stream_id == CONNECTION_ID:
            window = self._connection_window + size
            self._connection_window = window
        elif stream_id in self.send_windows:
            window = self.send_windows[stream_id] + size
            self.send_windows[stream_id] = window
            if stream_id in self._stalled:
                self._stalled.remove(stream_id)
                self._round_robin.append(stream_id)
        else:
            return  # the stream has closed

        if window > UINT31_MAX:
            raise Violation("a window is too large", Reason.FLOW_CONTROL_ERROR)

    def set_initial_window(self, size: int) -> None:
        """Set the initial window size, which also adjusts the windows of open streams. Raises Violation."""
        for stream_id in list(self.send_windows):
            self.adjust_window(stream_id, size - self.initial_window)
        self.initial_window = size

    @property
    def has_more(self) -> bool:
        """Whether there are frames, or queued data that flow control may let through."""
        if self.framed_bytes > 0:
            return True
        has_unstalled_queue = len(self._queues) > len(self._stalled)
        return has_unstalled_queue and self._connection_window > 0

    def take(self) -> bytes:
        """Return the frames that flow control allows. If there are many, the rest is left for the next call."""
        while self._queues and self._round_robin:
            if self._connection_window <= 0 or self.framed_bytes >= FRAMED_BYTES_MAX:
                break
            self._frame_next_part(self._round_robin.popleft())
        frames = self._frames
        self._frames = []
        self.framed_bytes = 0
        return b"".join(frames)

    # Internals

    def _can_frame_now(self, stream_id: int, size: int) -> bool:
        """Return whether `size` bytes can be framed immediately without overtaking another stream."""
        if size > PAYLOAD_BYTES_MAX or self.framed_bytes >= FRAMED_BYTES_MAX:
            return False
        if size > self._connection_window or size > self.send_windows.get(stream_id, 0):
            return False
        others_are_waiting = self.queued_bytes > 0 and len(self._round_robin) > 0
        return not others_are_waiting

    def _enqueue(self, stream_id: int, body: bytes) -> None:
        if not body or stream_id not in self.send_windows:  # the memory budget may just have dropped the stream
            return

        queue = self._queues.get(stream_id)
        if queue is None:
            queue = self._queues[stream_id] = _Queue(Backlog(self._budget, partial(self._abort, stream_id)))
            self._round_robin.append(stream_id)
        if not queue.ends_stream:
            queue.bodies.append(body)
            queue.size += len(body)
            self.queued_bytes += len(body)
            queue.memory.add(len(body))
            self._budget.enforce_ceiling()

    def _frame_next_part(self, stream_id: int) -> None:
        """Frame the next part of a stream's queue."""
        queue = self._queues.get(stream_id)
        if queue is None:
            return  # the stream was dropped while it waited for its turn

        size = min(queue.size, self.send_windows[stream_id], self._connection_window, PAYLOAD_BYTES_MAX)
        if size <= 0:
            self._stalled.add(stream_id)
            return

        self.queued_bytes -= size
        self._begin_data(stream_id, size)
        queue.take(size, self._frames)
        if queue.size:
            self._round_robin.append(stream_id)
            return
        del self._queues[stream_id]
        if queue.ends_stream:
            self.end_stream(stream_id, queue.trailers)

    def _begin_data(self, stream_id: int, size: int) -> None:
        """Add the header of a DATA frame, whose payload must follow."""
        self._connection_window -= size
        self.send_windows[stream_id] -= size
        size_and_kind = size << 8 | DATA  # three bytes of size and one of frame type are packed as one integer
        self._frames.append(FRAME_PREFIX.pack(size_and_kind, NO_FLAGS, stream_id))
        self.framed_bytes += FRAME_PREFIX_BYTES + size

    def _send_header_block(self, stream_id: int, block: bytes, flags: int) -> None:
        """Send a header block, in several frames if necessary."""
        if self.must_confirm_table_size:
            self.must_confirm_table_size = False
            block = NO_TABLE + block  # we use no dynamic table, and a size of 0 is within any limit

        kind = HEADERS
        while len(block) > PAYLOAD_BYTES_MAX:
            self.send_frame(kind, flags, stream_id, block[:PAYLOAD_BYTES_MAX])
            kind = CONTINUATION
            flags = NO_FLAGS
            block = block[PAYLOAD_BYTES_MAX:]
        self.send_frame(kind, flags | END_HEADERS, stream_id, block)

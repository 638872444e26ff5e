"""Delays the handler of a new stream, for example until this member knows the caller's token and permissions."""

import sys
from typing import final

from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.rpc.server.base import Stream, StreamHandler, StreamHandlerFactory


@final
class DeferredStream(StreamHandler):
    """Buffers what happens on a stream until `begin` creates the real handler, and then passes everything on."""

    def __init__(self, stream: Stream, factory: StreamHandlerFactory, buffer_bytes_max: int) -> None:
        self._stream = stream
        self._factory = factory
        self._handler: StreamHandler | None = None
        self._buffer: list[bytes] = []
        self._buffer_bytes = 0
        self._buffer_bytes_max = buffer_bytes_max
        self._half_closed = False
        self._closed = False

    def begin(self) -> None:
        if self._closed:
            return
        handler = self._handler = self._factory(self._stream)
        if self._buffer:
            handler.received(self._buffer)
            self._buffer = []
        if self._half_closed:
            handler.half_closed()

    def received(self, messages: list[bytes]) -> None:
        if self._handler is not None:
            self._handler.received(messages)
            return
        self._buffer_bytes += sum(map(sys.getsizeof, messages))
        if self._buffer_bytes > self._buffer_bytes_max:
            self._stream.close(TOO_MANY_REQUESTS)
        else:
            self._buffer += messages

    def drained(self) -> None:
        if self._handler is not None:
            self._handler.drained()

    def half_closed(self) -> None:
        self._half_closed = True
        if self._handler is not None:
            self._handler.half_closed()

    def closed(self) -> None:
        self._closed = True
        if self._handler is not None:
            self._handler.closed()

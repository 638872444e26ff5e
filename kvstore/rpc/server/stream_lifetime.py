"""What accompanies a stream from its admission (gate.py) until it closes.

An admitted stream may get heartbeats, and releases its resources when it closes. A refused stream ignores all events.
"""

import asyncio
from contextlib import ExitStack
from typing import final

from kvstore.common.reserved import FREQUENT, FREQUENT_HEARTBEAT, FREQUENT_HEARTBEATS, HEARTBEATS
from kvstore.rpc.server.base import Stream, StreamHandler


async def send_heartbeats(stream: Stream, seconds: float) -> None:
    """Send messages without content, from which a client that has asked for them knows that its stream is alive."""
    heartbeat = b""  # an empty protobuf message
    if stream.text(HEARTBEATS) == FREQUENT:
        heartbeat = FREQUENT_HEARTBEAT
        seconds /= FREQUENT_HEARTBEATS
    stream.send([heartbeat])
    while True:
        await asyncio.sleep(seconds)
        if not stream.queued_bytes:
            stream.send([heartbeat])


@final
class HandlerWithCleanup:
    """Wraps a stream's handler, and exits the contexts in `stack` when the stream closes."""

    __slots__ = ("_handler", "_stack", "drained", "half_closed", "received")

    def __init__(self, handler: StreamHandler, stack: ExitStack) -> None:
        self._handler = handler
        self._stack = stack
        # Copy the handler's bound methods, so that this wrapper adds no function call per message.
        self.received = handler.received
        self.drained = handler.drained
        self.half_closed = handler.half_closed

    def closed(self) -> None:
        with self._stack:
            self._handler.closed()


@final
class RefusedHandler:
    """The handler of a stream that was refused. It does nothing."""

    def received(self, messages: list[bytes]) -> None:
        pass

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        pass

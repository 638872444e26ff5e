"""Reads the connections of flooding clients in short time slices ("turns"), so that TCP makes these clients wait.

Pausing between reads would not be enough, because one read of a socket can hold thousands of requests. The data that
has been read is therefore processed in small pieces. All slowed connections of a server share the turns, so a client
gains no time by opening more connections.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final, final

SLOW_SECONDS: Final = 2.0  # reading returns to normal this long after the last call of `slow_down`
# Time spent parsing requests in each turn. Refusing the parsed calls afterwards takes about twice as long.
TURN_SECONDS: Final = 0.0001
REST_SECONDS: Final = 0.004  # the pause between two turns
PIECE_BYTES: Final = 512  # about ten small requests


@final
class Turns:
    """Gives time slices, round-robin, to the slowed connections that have unprocessed data."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._waiting: deque[SlowReader] = deque()

    def add(self, reader: "SlowReader") -> None:
        if not self._waiting:
            self.loop.call_later(REST_SECONDS, self._turn)
        self._waiting.append(reader)

    def _turn(self) -> None:
        if self._waiting[0].read_some():
            self._waiting.rotate(-1)  # moves the reader to the back
        else:
            self._waiting.popleft()
        if self._waiting:
            self.loop.call_later(REST_SECONDS, self._turn)


@final
class SlowReader:
    """Buffers the data of one slowed connection, and passes it on in small pieces during its turns."""

    def __init__(self, turns: Turns, transport: asyncio.Transport, receive: Callable[[bytes], None]) -> None:
        """`receive` processes data. It must first call `try_defer`, and skip the data if that returns True."""
        self._turns = turns
        self._transport = transport
        self._receive = receive
        self._unread = bytearray()
        self._slow_until = 0.0
        self._has_turn = False  # `read_some` is passing data to `receive`, which must not be deferred again

    def slow_down(self) -> None:
        self._slow_until = self._turns.loop.time() + SLOW_SECONDS

    def try_defer(self, data: bytes) -> bool:
        """Buffer the data and return True if reading is throttled. Buffered data is passed to `receive` later."""
        if self._has_turn or not data:
            return False
        if not self._unread and self._turns.loop.time() >= self._slow_until:
            return False

        if not self._unread:
            self._transport.pause_reading()
            self._turns.add(self)
        self._unread += data
        return True

    def read_some(self) -> bool:
        """Process data for one turn. Returns whether there is more."""
        turn_end = time.perf_counter() + TURN_SECONDS
        self._has_turn = True
        try:
            while self._unread and not self._transport.is_closing():
                piece = bytes(self._unread[:PIECE_BYTES])
                del self._unread[:PIECE_BYTES]
                self._receive(piece)
                if self._unread and time.perf_counter() >= turn_end:
                    return True
        # Report the error and abort this connection, as the event loop would. If the exception escaped, the other
        # slowed connections would get no more turns.
        except Exception as error:
            self._turns.loop.call_exception_handler({"message": "could not process a request", "exception": error})
            self._transport.abort()
        finally:
            self._has_turn = False

        self._unread.clear()
        if not self._transport.is_closing():
            self._transport.resume_reading()
        return False

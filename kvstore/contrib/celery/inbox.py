"""Hands deliveries from the client's background loop to the thread that drains a connection's events."""

import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TypeAlias, final

Delivery: TypeAlias = Callable[[], bool]  # returns whether a consumer has received a message


@final
class Inbox:
    """A queue with a socket that is readable while it has deliveries, so that Kombu's event loop can wait for it.

    To *signal* is to write one byte to that socket. The byte stays there until `take` finds the queue empty.

    The threads need no lock. `put` adds its deliveries before it tests `_is_signalled`, and `take` clears that flag
    before it looks at the queue again. So at least one of them signals, and a second byte is harmless.
    """

    def __init__(self) -> None:
        self._deliveries: deque[Delivery] = deque()
        self._reader, self._writer = socket.socketpair()
        self._is_signalled = False  # whether an unread byte is in the socket

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, *deliveries: Delivery) -> None:
        self._deliveries.extend(deliveries)
        self._signal()

    def put_first(self, delivery: Delivery) -> None:
        self._deliveries.appendleft(delivery)
        self._signal()

    def fail(self, error: Exception) -> None:
        """Raise the error in the draining thread, ahead of all deliveries."""

        def throw() -> bool:
            raise error

        self.put_first(throw)

    def _signal(self) -> None:
        if self._deliveries and not self._is_signalled:
            self._is_signalled = True
            with suppress(OSError):  # the connection has been closed
                self._writer.send(b"\0")

    def take(self, deadline: float | None) -> Delivery | None:
        """Return the next delivery, or None if there is none by the monotonic time `deadline`."""
        while not self._deliveries:
            timeout = None if deadline is None else max(deadline - time.monotonic(), 0)
            if not self._wait_for_signal(timeout):
                return None
            if timeout == 0 and not self._deliveries:
                return None  # the signal was for deliveries that are already taken, and no time is left for another
        return self._deliveries.popleft()

    def _wait_for_signal(self, timeout: float | None) -> bool:
        """Consume the signal, and return whether there was one in time."""
        if timeout != self._reader.gettimeout():
            self._reader.settimeout(timeout)
        try:
            self._reader.recv(64)  # also discards any surplus bytes
        except TimeoutError, BlockingIOError:
            return False

        self._is_signalled = False
        self._signal()  # keeps the socket readable if deliveries have arrived
        return True

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

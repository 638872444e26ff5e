"""The request messages of one call, on their way from the connection to the task that runs the call's handler.

The connection calls `inbox.add(messages)`, and the task calls `await inbox.read()` until that returns EOF.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, final

import grpc
import grpc.aio

from kvstore.errors import Code, KvError
from kvstore.rpc.server.connection.request_parsing import NO_MESSAGE, SECOND_MESSAGE

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # missing in the stubs


@final
class Inbox:
    """A bounded queue of messages with a single reader."""

    def __init__(self, deserialize: Callable[[bytes], Any] | None, bytes_max: int, *, is_unary: bool) -> None:
        self.is_unary = is_unary  # the method takes exactly one message
        self.is_complete = False  # no more messages will arrive
        self.unread: deque[bytes] = deque()
        self.unread_bytes = 0
        # If set, this callback may take a received message directly, so that the handler's task need not wake up.
        self.consumer: Callable[[bytes], bool] | None = None
        self._deserialize = deserialize
        self._bytes_max = bytes_max
        self._read_waiter: asyncio.Future[None] | None = None

    def offer(self, message: bytes) -> bool:
        """Offer a message to `consumer`, and return whether it took the message.

        The offer is made only while the handler is waiting to read, so that messages stay in order.
        """
        if self._read_waiter is None or self._read_waiter.done():
            return False
        if self.consumer is None:
            return False
        return self.consumer(message)

    def add(self, messages: list[bytes]) -> None:
        """Queue messages and wake the reader. Raises KvError if the client has sent too much or too little."""
        self.unread.extend(messages)
        self.unread_bytes += sum(map(len, messages))
        if self.is_unary and len(self.unread) > 1:
            raise SECOND_MESSAGE.fresh()
        if self.unread_bytes > self._bytes_max:
            raise KvError(Code.RESOURCE_EXHAUSTED, "grpc: the client is sending faster than the handler reads")
        is_exhausted = self.is_complete and not self.unread
        if self.is_unary and is_exhausted:
            raise NO_MESSAGE.fresh()

        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    async def read(self) -> Any:
        """Return the next deserialized message, or EOF after the last one."""
        while not self.unread:
            if self.is_complete:
                return EOF
            self._read_waiter = asyncio.get_running_loop().create_future()
            await self._read_waiter

        message = self.unread.popleft()
        self.unread_bytes -= len(message)
        if self._deserialize is None:
            return message
        return self._deserialize(message)

    async def read_all(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not EOF:
            yield message

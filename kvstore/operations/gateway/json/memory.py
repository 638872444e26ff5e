"""Keeps the JSON gateway within the memory budgets for responses and incomplete requests (common/memory_budget.py).

A `Reservation` covers a response that is being built, and the budget may refuse it. A `Backlog` covers bytes that wait
for a slow client, and the budget may drop it at any time to make room for others.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import lru_cache, partial
from typing import Any, Final, final

from google.protobuf.message import Message

from kvstore.common.memory_budget import SMALL_BYTES, Backlog, Reservation, ResponseBudget
from kvstore.errors import RESPONSE_DROPPED, UPLOAD_DROPPED, KvError
from kvstore.operations.gateway.json.mapping import IN_PLACE_BYTES
from kvstore.operations.gateway.json.writing import json_of
from kvstore.rpc.server.http1.writing import PIECE_BYTES
from kvstore.store.state.mvcc.slices import in_thread

# A conversion needs up to this many times the size of the response, because it holds the parsed message, the JSON
# of its parts, and the text that joins them at the same time.
_COPIES: Final = 6
_ELEMENT_BYTES: Final = 1024  # memory for the objects and the text of one key or event
# Conversions run one at a time, so one that needs at most 1/8 of the budget can skip reserving memory.
_UNRESERVED_FRACTION: Final = 8

Send = Callable[[dict[str, Any]], Awaitable[None]]
WriteChunk = Callable[[bytes], Awaitable[None]]


class Dropped(Exception):
    """The memory budget has dropped an unread response or an incomplete request."""


@final
class Converter:
    """Converts responses to JSON. Large ones are converted in a thread, one at a time."""

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._conversion_lock = asyncio.Lock()

    async def document(
        self, kind: type[Message], encoded: bytes, envelope: str = "", *, is_reserved: bool = False
    ) -> bytes:
        """Return the JSON of an encoded message, inside {envelope: ...} if one is named. Raises KvError.

        `is_reserved` says that `encoded` already counts against the budget, as the messages of a stream do.
        """
        if len(encoded) < IN_PLACE_BYTES:
            if envelope:
                return _small_line(kind, encoded, envelope)  # type: ignore[arg-type]  # a class is hashable
            return json_of(kind.FromString(encoded))

        reservation = Reservation(self._budget)
        try:
            if not is_reserved:
                reservation.add(len(encoded))
            async with self._conversion_lock:
                message, elements = await in_thread(partial(_parse_and_count, kind, encoded))
                size = _COPIES * len(encoded) + _ELEMENT_BYTES * elements
                if size > self._budget.limit // _UNRESERVED_FRACTION:
                    reservation.add(size)
                return await in_thread(partial(json_of, message, envelope))
        except KvError:  # the reservation does not fit into the budget
            raise RESPONSE_DROPPED.fresh() from None
        finally:
            reservation.release()


@lru_cache(maxsize=8)  # the watchers of a key get the same message, one after the other
def _small_line(kind: type[Message], encoded: bytes, envelope: str) -> bytes:
    return json_of(kind.FromString(encoded), envelope)


def _parse_and_count(kind: type[Message], encoded: bytes) -> tuple[Message, int]:
    message = kind.FromString(encoded)
    return message, _count_elements(message)


def _count_elements(message: Message) -> int:
    """Count the elements of repeated fields, including those in the responses of a txn."""
    count = 0
    for field, value in message.ListFields():
        if isinstance(value, Message):
            count += _count_elements(value)
        elif not isinstance(value, bytes | str | int | float):  # a repeated field
            count += len(value)
            if field.name == "responses":
                count += sum(map(_count_elements, value))
    return count


@asynccontextmanager
async def _backlog(budget: ResponseBudget, on_drop: Callable[[], None] | None = None) -> AsyncIterator[Backlog]:
    """Provide an empty backlog. If the budget drops it, call `on_drop`, interrupt the block, and raise Dropped."""
    interruption = asyncio.timeout(None)  # has no deadline until `interrupt` sets one in the past

    def interrupt() -> None:
        if on_drop is not None:
            on_drop()
        interruption.reschedule(0)

    try:
        async with interruption:
            with closing(Backlog(budget, interrupt)) as backlog:
                yield backlog
    except TimeoutError:
        raise Dropped from None


async def send_counted(
    budget: ResponseBudget, send: Send, write_chunk: WriteChunk | None, message: dict[str, Any]
) -> None:
    """Send an ASGI message, whose size counts against the budget until the client has read it. Raises Dropped.

    If `write_chunk` is given, it writes each large line of a streamed response as a single HTTP chunk.
    """
    body = message.get("body", b"")
    size = len(body or message.get("text", ""))  # HTTP has a body, and a WebSocket has text
    if size <= SMALL_BYTES:
        await send(message)
        return

    async with _backlog(budget) as unread:
        unread.add(size)
        budget.enforce_ceiling()
        if write_chunk is not None and message.get("more_body"):
            await write_chunk(body)
        else:
            await _send_in_pieces(send, message)


async def _send_in_pieces(send: Send, message: dict[str, Any]) -> None:
    body = message.get("body", b"")
    if len(body) <= PIECE_BYTES:
        await send(message)
        return

    offset = 0
    while len(body) - offset > PIECE_BYTES:
        await send(message | {"body": body[offset : offset + PIECE_BYTES], "more_body": True})
        offset += PIECE_BYTES
    await send(message | {"body": body[offset:]})


async def next_chunk(
    chunks: AsyncIterator[bytes], budget: ResponseBudget, buffered_bytes: int, discard: Callable[[], None]
) -> bytes | None:
    """Return the next chunk, or None at the end. While waiting, count `buffered_bytes` against the budget.

    If other uploads need that memory, call `discard` and raise KvError.
    """
    if not buffered_bytes:
        return await anext(chunks, None)

    try:
        async with _backlog(budget, on_drop=discard) as upload:
            upload.hold(buffered_bytes)  # unlike `add`, this first makes room by dropping stalled uploads
            chunk = await anext(chunks, None)
            if upload.size == 0:  # dropped just as the chunk arrived, too late to interrupt the wait
                raise Dropped
            return chunk
    except Dropped:
        raise UPLOAD_DROPPED.fresh() from None

"""Keeps the JSON gateway within the memory budgets for responses and incomplete requests (common/memory_budget.py).

To let a budget interrupt a wait, the wait runs in `asyncio.timeout(None)`, which has no deadline. When the budget needs
the memory back, its callback calls `reschedule(0)`, and the wait raises TimeoutError.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from google.protobuf.message import Message

from kvstore.common.memory_budget import SMALL_BYTES, Backlog, Reservation, ResponseBudget
from kvstore.errors import RESPONSE_DROPPED, UPLOAD_DROPPED, KvError
from kvstore.gateway.json.mapping import IN_PLACE_BYTES, json_of
from kvstore.mvcc.slices import in_thread
from kvstore.rpc.server.http1.writing import PIECE_BYTES

# A conversion needs up to this many times the size of the response, because it holds the parsed message, its base64
# strings, the JSON text and the encoded JSON at the same time.
_COPIES: Final = 6
_ELEMENT_BYTES: Final = 1024  # memory for the dictionary and the strings of one key or event
# Conversions run one at a time, so one that needs at most 1/8 of the budget can skip reserving memory.
_UNRESERVED_FRACTION: Final = 8

Send = Callable[[dict[str, Any]], Awaitable[None]]
WriteChunk = Callable[[bytes], Awaitable[None]]


class Dropped(Exception):
    """The memory budget has dropped a response that the client had not read."""


@final
class Converter:
    """Converts responses to JSON. Large ones are converted in a thread, one at a time."""

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._conversion_lock = asyncio.Lock()

    async def document(self, kind: type[Message], encoded: bytes, envelope: str = "") -> bytes:
        """Return the JSON of an encoded message, inside {envelope: ...} if one is named. Raises KvError."""
        if len(encoded) < IN_PLACE_BYTES:
            return json_of(kind.FromString(encoded), envelope)

        reservation = Reservation(self._budget)
        try:
            is_unary_response = not envelope
            if is_unary_response:  # a stream has already reserved memory for its message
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

    try:
        async with asyncio.timeout(None) as timeout:
            backlog = Backlog(budget, lambda: timeout.reschedule(0))
            try:
                backlog.add(size)
                budget.enforce_ceiling()
                if write_chunk is not None and message.get("more_body"):
                    await write_chunk(body)
                else:
                    await _send_in_pieces(send, message)
            finally:
                backlog.close()
    except TimeoutError:
        raise Dropped from None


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

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:

            def abort() -> None:
                discard()
                timeout.reschedule(0)

            upload = Backlog(budget, abort)
            try:
                upload.hold(buffered_bytes)
                chunk = await anext(chunks, None)
                was_dropped = upload.size == 0  # the budget may drop the upload just as a chunk arrives
                if not was_dropped:
                    return chunk
            finally:
                upload.close()
    raise UPLOAD_DROPPED.fresh()

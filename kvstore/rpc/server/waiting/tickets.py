"""Lets a coroutine wait for its turn, as the calls of the fast path do."""

import asyncio
from collections.abc import Mapping
from typing import final

from kvstore.errors import KvError
from kvstore.rpc.server.base import Call, CallHandler
from kvstore.rpc.server.rate_limits import Sender
from kvstore.rpc.server.waiting.window import Place


@final
class Ticket(Call):
    """Stands for a caller in the waiting room. `async with` waits for a place and holds it, or raises KvError."""

    def __init__(self, enter: CallHandler, sender: Sender, request: bytes, time_remaining: float | None) -> None:
        self.request = request
        self._enter = enter
        self._sender = sender
        self._time_remaining = time_remaining
        self._place: Place | None = None
        self._verdict: asyncio.Future[KvError | None] = asyncio.get_running_loop().create_future()

    async def __aenter__(self) -> None:
        self._enter([self])
        try:
            refusal = await self._verdict
        except asyncio.CancelledError:
            self.leave_place()
            raise
        if refusal is not None:
            raise refusal.fresh()

    async def __aexit__(self, *_: object) -> None:
        self.leave_place()

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        raise NotImplementedError("a caller is identified with `text`")

    def text(self, name: str) -> str:
        return self._sender.text(name)

    @property
    def peer(self) -> str:
        return self._sender.peer

    @property
    def common_name(self) -> str:
        return self._sender.common_name

    @property
    def time_remaining(self) -> float | None:
        return self._time_remaining

    @property
    def cancelled(self) -> bool:
        return self._verdict.cancelled()

    def holding(self, place: Place) -> Call:
        self._place = place
        return self

    def leave_place(self) -> None:
        if self._place is not None:
            self._place.leave(self)
            self._place = None

    def reply(self, response: bytes) -> None:
        self._verdict.set_result(None)

    def fail(self, error: KvError) -> None:
        if not self._verdict.done():
            self._verdict.set_result(error)


def wake(tickets: list[Call]) -> None:
    """The handler of a lane of tickets."""
    for ticket in tickets:
        ticket.reply(b"")

"""Bounds a client's calls in flight. Each holds a *place*, and the other calls wait here, in order.

Calls that are all sent at once share the client's CPU and the member, so they all finish late, and may all time out
with unknown outcomes. In turns, the first calls succeed, and those that time out here were certainly not applied.

A call that may wait for another call must hold no place, or a program could deadlock.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import cached_property
from typing import Final, final

from kvstore.client.errors import ClientError, DeadlineExceeded, NotConnected
from kvstore.rpc.wire.deadlines import BUCKET_SECONDS, Deadlines

CALLS_MAX: Final = 1000  # as many as one log entry takes
# A call is sent only within this part of its timeout. Otherwise, a long queue would send each call as it expires.
SENDING_SHARE: Final = 0.9
NOT_SENT: Final = "the request was not sent, because the deadline expired behind the client's other calls"


_place: ContextVar[tuple[CallsInFlight, object] | None] = ContextVar("kvstore place", default=None)


def give_up_place() -> None:
    """Let the current call go on without its place, if it has one."""
    held = _place.get()
    if held is not None:
        calls, place = held
        calls.release(place)


@final
class _Waiter:
    __slots__ = ("since", "timeout", "turn")

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        self.since = loop.time()
        self.timeout = timeout
        self.turn: asyncio.Future[ClientError | None] = loop.create_future()

    def wake(self, error: ClientError | None) -> None:
        if not self.turn.done():
            self.turn.set_result(error)

    def expire(self) -> None:
        self.wake(DeadlineExceeded(NOT_SENT))


@final
class CallsInFlight:
    def __init__(self, dial_timeout: float) -> None:
        self._dial_timeout = dial_timeout
        self._places: set[object] = set()
        self._waiting: OrderedDict[object, _Waiter] = OrderedDict()  # by the place that each will hold
        self._woken: set[object] = set()  # the places of calls that are about to be sent; no new call may overtake them

    @cached_property
    def _deadlines(self) -> Deadlines:
        return Deadlines(asyncio.get_running_loop())

    async def run[T](self, call: Callable[[float], Awaitable[T]], timeout: float) -> T:
        """Make a call in its turn, with what is left of its timeout."""
        place = object()
        try:
            if len(self._places) < CALLS_MAX and not self._woken:
                self._places.add(place)
            else:
                timeout = await self._wait(place, timeout)
            _place.set((self, place))
            return await call(timeout)
        except NotConnected as error:
            if place in self._places and timeout > self._dial_timeout:  # a shorter call has given up sooner
                self._fail_after_dial_timeout(error)
            raise
        finally:
            self.release(place)

    def release(self, place: object) -> None:
        self._places.discard(place)
        if self._waiting:
            self._fill_places()

    async def _wait(self, place: object, timeout: float) -> float:
        """Wait until the call holds its place, and return the seconds that it has left."""
        loop = asyncio.get_running_loop()
        waiter = _Waiter(loop, timeout)
        self._waiting[place] = waiter
        bucket = self._deadlines.add(waiter, waiter.since + timeout)
        try:
            error = await waiter.turn
        finally:
            self._deadlines.remove(waiter, bucket)
            self._waiting.pop(place, None)
            self._woken.discard(place)
        if error is not None:
            raise error

        self._fill_places()  # for the calls that have waited only to keep the order
        # Calls with the same timeout can share a header and a batch, so the wait is rounded to the timers' precision.
        return timeout - (loop.time() - waiter.since) // BUCKET_SECONDS * BUCKET_SECONDS

    def _fill_places(self) -> None:
        while self._waiting and len(self._places) < CALLS_MAX:
            place, waiter = self._waiting.popitem(last=False)
            waited = waiter.turn.get_loop().time() - waiter.since
            if waited < SENDING_SHARE * waiter.timeout:  # or else the call only waits for its deadline
                self._places.add(place)
                self._woken.add(place)
                waiter.wake(error=None)

    def _fail_after_dial_timeout(self, error: NotConnected) -> None:
        """Fail the calls that have waited for `dial_timeout`, which must not begin anew for each of them."""
        now = asyncio.get_running_loop().time()
        while self._waiting:
            place, waiter = next(iter(self._waiting.items()))
            if now - waiter.since < self._dial_timeout:
                return
            del self._waiting[place]
            waiter.wake(NotConnected(error.message))

"""Finds out whether an endpoint is a load balancer, and whether it leads to a member that hangs.

A load balancer keeps choosing such a member, and the client cannot tell it not to. But two requests in a row reach two
different members. So while a member hangs, a request that is safe to repeat is sent as a pair.

That would double the load of a cluster that is merely overloaded, so it needs evidence: of several concurrent queries
that need a quorum, some get a quick response and one gets none.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar, final

import grpc.aio

from kvstore.errors import Reason, reason_of

T = TypeVar("T")

SAMPLES: Final = 16  # how many responses are checked for their member, at first and after each failure
PROBES: Final = 5  # the concurrent queries of one round: one for each member of a large cluster
PROBE_SECONDS: Final = 0.4  # a response within this time is quick
FACTOR: Final = 5  # a member hangs if it is not quick, and takes this many times as long as the first response
ROUND_SECONDS: Final = 2.0  # the mean time between rounds, which must not add to an overload
BURST_ROUNDS: Final = 10  # so many may come sooner, which is enough for an election
MEMORY_SECONDS: Final = 5.0  # how long a member counts as hanging after such a round
HEDGES_MAX: Final = 2  # per call
PAIR_SECONDS: Final = 0.25  # after one request of a pair has failed, the other gets this long to succeed


@final
class Balancer:
    def __init__(self, query: Callable[[], Awaitable[Any]]) -> None:
        """`query` makes a cheap linearizable read."""
        self.is_present = False  # different members have responded on one connection
        self.samples_left = SAMPLES
        self._query = query
        self._member_id = 0  # the member of the last sampled response
        self._hangs_until = 0.0
        self._round: asyncio.Task[None] | None = None
        self._probed_at = float("-inf")
        self._spent_until = float("-inf")  # the time by which the past rounds would have been due at the mean rate

    @property
    def may_be_present(self) -> bool:
        return self.is_present or self.samples_left > 0

    def sample(self, response: Any) -> None:
        """Note which member has sent a response."""
        member_id = response.header.member_id if hasattr(response, "header") else 0
        if member_id:
            self.samples_left = max(0, self.samples_left - 1)
            self.is_present |= self._member_id not in (0, member_id)
            self._member_id = member_id

    def reconnecting(self) -> None:
        """That a new connection leads to another member says nothing about the calls of one connection."""
        self._member_id = 0

    def has_hung_member(self) -> bool:
        if not self._hangs_until:
            return False
        if asyncio.get_running_loop().time() > self._hangs_until:
            self._hangs_until = 0.0
            return False
        self.probe(ROUND_SECONDS)
        return True

    def probe(self, interval: float = 0.0) -> None:
        """Begin a round of queries in the background, unless the last has begun less than `interval` ago."""
        now = asyncio.get_running_loop().time()
        is_due = now >= self._probed_at + max(interval, PROBE_SECONDS)
        is_affordable = self._spent_until < now + BURST_ROUNDS * ROUND_SECONDS
        is_running = self._round is not None and not self._round.done()
        if self.may_be_present and is_due and is_affordable and not is_running:
            self._spent_until = max(self._spent_until, now) + ROUND_SECONDS
            self._probed_at = now
            self._round = asyncio.create_task(self._probe_all())

    def close(self) -> None:
        if self._round is not None:
            self._round.cancel()

    async def _probe_all(self) -> None:
        now = asyncio.get_running_loop().time
        began = now()
        has_response = asyncio.Event()
        probes = [asyncio.create_task(self._probe_one(has_response)) for _ in range(PROBES)]
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_SECONDS):
                    await has_response.wait()
            if not has_response.is_set():
                return
            _, silent = await asyncio.wait(probes, timeout=max(PROBE_SECONDS, FACTOR * (now() - began)))
            if silent and self.is_present:
                self._hangs_until = now() + MEMORY_SECONDS
        finally:
            for probe in probes:
                probe.cancel()

    async def _probe_one(self, has_response: asyncio.Event) -> None:
        with suppress(grpc.aio.AioRpcError, grpc.aio.UsageError):
            self.sample(await self._query())
            has_response.set()

    async def send_query(self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a query that precedes a call and has no hedges of its own, such as a login."""
        first = asyncio.ensure_future(send())
        try:
            if self.has_hung_member():
                return await first_success([first, send()])
            while True:
                await asyncio.wait([first], timeout=PROBE_SECONDS)
                if first.done():
                    return first.result()
                if self.has_hung_member():
                    return await first_success([first, send(), send()])
                self.probe()
        finally:
            first.cancel()


async def first_success(responses: Sequence[Awaitable[T]]) -> T:
    """Return the first response to copies of one request, and cancel the others."""
    attempts = [asyncio.ensure_future(response) for response in responses]
    try:
        done, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
        if all(attempt.exception() for attempt in done):
            # After a diversion, the other copy is the one at a healthy member.
            seconds = None if any(map(_is_diverted, done)) else PAIR_SECONDS
            done, _ = await asyncio.wait(attempts, timeout=seconds)
        successes = [attempt for attempt in done if not attempt.exception()]
        return successes[0].result() if successes else done.pop().result()
    finally:
        for attempt in attempts:
            attempt.cancel()


def _is_diverted(attempt: "asyncio.Future[Any]") -> bool:
    error = attempt.exception()
    return isinstance(error, grpc.aio.AioRpcError) and reason_of(error.details() or "") == Reason.DIVERTED

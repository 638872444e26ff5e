"""Finds out whether an endpoint is a load balancer, and whether it leads to a member that hangs.

A load balancer keeps choosing such a member, and the client cannot tell it not to. But two requests in a row reach two
different members. So while a member hangs, a request that is safe to repeat is sent as a pair.

That would double the load of a cluster that is merely overloaded, so it needs evidence: of several concurrent queries
that need a quorum, some get a quick response and one gets none.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar, final

import grpc.aio

T = TypeVar("T")

SAMPLES: Final = 16  # how many responses are checked for their member, at first and after each failure
PROBES: Final = 5  # the concurrent queries of one round: one for each member of a large cluster
PROBE_SECONDS: Final = 0.4  # a response within this time is quick
FACTOR: Final = 5  # a member hangs if it is not quick, and takes this many times as long as the first response
SLOW_ROUNDS_MAX: Final = 10  # enough for an election; after that, the rounds must not add to an overload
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
        self._slow_rounds = 0  # the rounds in a row in which no query has got a quick response

    @property
    def may_be_present(self) -> bool:
        return self.is_present or self.samples_left > 0

    def sample(self, response: Any) -> None:
        """Note which member has sent a response."""
        self.samples_left = max(0, self.samples_left - 1)
        member_id = response.header.member_id if hasattr(response, "header") else 0
        if member_id:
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
        self.probe(MEMORY_SECONDS / 3)
        return True

    def probe(self, interval: float = 0.0) -> None:
        """Begin a round of queries in the background, unless the last has begun less than `interval` ago."""
        now = asyncio.get_running_loop().time()
        least = PROBE_SECONDS if self._slow_rounds < SLOW_ROUNDS_MAX else MEMORY_SECONDS
        is_due = now >= self._probed_at + max(interval, least)
        is_running = self._round is not None and not self._round.done()
        if self.may_be_present and is_due and not is_running:
            if now > self._probed_at + 2 * MEMORY_SECONDS:
                self._slow_rounds = 0
            self._probed_at = now
            self._round = asyncio.create_task(self._probe_all())

    def close(self) -> None:
        if self._round is not None:
            self._round.cancel()

    async def _probe_all(self) -> None:
        now = asyncio.get_running_loop().time
        began = now()
        probes = [asyncio.create_task(self._probe_one()) for _ in range(PROBES)]
        try:
            done, _ = await asyncio.wait(probes, timeout=PROBE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if not any(probe.result() for probe in done):
                self._slow_rounds += 1
                return
            self._slow_rounds = 0
            _, silent = await asyncio.wait(probes, timeout=max(PROBE_SECONDS, FACTOR * (now() - began)))
            if silent and self.is_present:
                self._hangs_until = now() + MEMORY_SECONDS
        finally:
            for probe in probes:
                probe.cancel()

    async def _probe_one(self) -> bool:
        try:
            self.sample(await self._query())
        except (grpc.aio.AioRpcError, grpc.aio.UsageError):
            return False
        return True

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
            done, _ = await asyncio.wait(attempts, timeout=PAIR_SECONDS)
        successes = [attempt for attempt in done if not attempt.exception()]
        return successes[0].result() if successes else done.pop().result()
    finally:
        for attempt in attempts:
            attempt.cancel()

"""Finds out whether an endpoint is a load balancer, and whether it leads to a member that hangs.

A load balancer keeps choosing a hung member, and the client cannot prevent that. But two consecutive requests reach two
different members. So while a member hangs, a request that is safe to repeat is sent as a *pair* of copies.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, final

from kvstore.client.calls.failover.hangs import PROBE_SECONDS, HangDetector, Query
from kvstore.client.calls.statuses import error_of, rpc_error
from kvstore.errors import KvError, Reason, reason_of

# How many responses are sampled to see which member has sent them. Sampling starts again after each failure.
SAMPLES: Final = 16
PROBES: Final = 5  # the concurrent queries of one round: one for each member of a large cluster
HEDGES_MAX: Final = 2  # how many extra attempts a slow call may send through the load balancer
PAIR_SECONDS: Final = 0.25  # after one request of a pair has failed, the other gets this long to succeed


@final
class Balancer:
    """Tracks whether one endpoint is a load balancer, and whether a member behind it hangs."""

    def __init__(self, query: Query, detector: HangDetector) -> None:
        """query: sends one *probe*, a cheap request whose response names the member."""
        self.is_present = False  # different members have responded on one connection
        self.samples_left = SAMPLES
        self._detector = detector
        self._query = query
        self._member_id = 0  # the member of the last sampled response, or 0 if there is none

    @property
    def may_be_present(self) -> bool:
        return self.is_present or self.samples_left > 0

    def sample(self, response: Any) -> None:
        """Note which member has sent a response."""
        member_id = response.header.member_id if hasattr(response, "header") else 0
        if not member_id:
            return

        self.samples_left = max(0, self.samples_left - 1)
        if self._member_id and self._member_id != member_id:
            self.is_present = True
        self._member_id = member_id

    def restart_sampling(self) -> None:
        self.samples_left = SAMPLES

    def reconnecting(self) -> None:
        """Forget the last member. Only different members on the same connection prove a load balancer."""
        self._member_id = 0

    def has_hung_member(self) -> bool:
        """Return whether a member hangs behind the load balancer. If so, probe again, since the finding expires."""
        if not (self.is_present and self._detector.hangs):
            return False
        self.probe()
        return True

    def probe(self, interval: float = 0.0) -> None:
        """Send a round of probes in the background, unless the last round was less than `interval` seconds ago."""
        if self.may_be_present:
            # Any of the probes may reach a hung member (`targets`), and none goes to another endpoint (`witnesses`).
            self._detector.probe(targets=[self._take_sample] * PROBES, witnesses=[], interval=interval)

    async def _take_sample(self) -> None:
        self.sample(await self._query())

    async def send_query[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a query that precedes a call, such as a login.

        If a member hangs, send copies of the query and take the first response.
        """
        first = asyncio.ensure_future(send())
        try:
            if self.has_hung_member():
                return await first_success([first, send()])
            while True:
                await asyncio.wait([first], timeout=PROBE_SECONDS)
                if first.done():
                    return first.result()
                if self.has_hung_member():
                    # Other requests have been sent since `first`, so a single copy might reach the hung member too.
                    # Only two consecutive copies are sure to reach different members.
                    return await first_success([first, send(), send()])
                self.probe()  # no hang is known yet, so look for one
        finally:
            first.cancel()


async def send_pair[T](send: Callable[[], Awaitable[T]], on_uncertain: Callable[[], None]) -> T:
    """Send a request twice, and return the first successful response.

    on_uncertain: called before raising an error that only one copy has got. The other copy may have been applied.
    """
    statuses: list[KvError] = []  # of each copy that has failed; `first_success` raises only one of them

    async def record_failure(response: Awaitable[T]) -> T:
        try:
            return await response
        except rpc_error() as failure:  # `rpc_error` returns the exception class, which is imported late
            statuses.append(error_of(failure))
            raise

    pair = [record_failure(send()), record_failure(send())]
    try:
        return await first_success(pair)
    except rpc_error() as failure:
        have_both_failed_alike = statuses.count(error_of(failure)) == len(pair)
        if not have_both_failed_alike:
            on_uncertain()
        raise


async def first_success[T](responses: Sequence[Awaitable[T]]) -> T:
    """Return the first successful response to several copies of a request, and cancel the other copies."""
    attempts = [asyncio.ensure_future(response) for response in responses]
    try:
        done, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
        if all(attempt.exception() for attempt in done):
            # If an unhealthy member has refused one copy, the other is at a healthy member, so wait for it without a
            # limit.
            seconds = None if any(_is_refused_by_unhealthy_member(attempt) for attempt in done) else PAIR_SECONDS
            done, _ = await asyncio.wait(attempts, timeout=seconds)

        for attempt in done:
            if not attempt.exception():
                return attempt.result()
        return done.pop().result()  # raises its error
    finally:
        for attempt in attempts:
            attempt.cancel()


def _is_refused_by_unhealthy_member(attempt: asyncio.Future[Any]) -> bool:
    error = attempt.exception()
    if not isinstance(error, rpc_error()):
        return False
    return reason_of(error.details() or "") == Reason.DIVERTED

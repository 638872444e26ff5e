"""Detects a member that hangs, as opposed to a call that takes long or a cluster that is slow as a whole.

A second copy of a request helps only if a member hangs, and otherwise adds load. So the client first looks for evidence
of a hang. It sends a *round* of concurrent queries, each of which needs a quorum. If one query gets a quick response
and another gets no response, the cluster works and a member hangs.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, final

PROBE_SECONDS: Final = 0.4  # a response within this time is quick
# After a round's first response, the other queries get this multiple of its latency, and at least PROBE_SECONDS.
FACTOR: Final = 5
ROUND_SECONDS: Final = 1.0  # there is at most one round in this time, so that rounds do not worsen an overload
MEMORY_SECONDS: Final = 5.0  # how long a member counts as hung after a round has found it so

Query = Callable[[], Awaitable[Any]]


@final
class HangDetector:
    """Finds out whether a member hangs at one endpoint, by sending rounds of queries."""

    def __init__(self) -> None:
        self._hangs_until: float | None = None  # when the latest evidence of a hang expires
        self._rounds: set[asyncio.Task[None]] = set()
        self._probed_at = -math.inf

    @property
    def hangs(self) -> bool:
        return self._hangs_until is not None and _now() < self._hangs_until

    def probe(self, targets: list[Query], witnesses: list[Query], interval: float) -> None:
        """Begin a round in the background, at most once in `interval` seconds and in ROUND_SECONDS.

        targets: queries to the endpoint that may hang.
        witnesses: queries to other endpoints, which can only show that the cluster works.
        """
        now = _now()
        if now >= self._probed_at + max(interval, ROUND_SECONDS):
            self._probed_at = now
            task = asyncio.create_task(self._run_round(targets, witnesses))
            task.add_done_callback(self._rounds.discard)
            self._rounds.add(task)

    def close(self) -> None:
        for task in self._rounds:
            task.cancel()

    async def _run_round(self, targets: list[Query], witnesses: list[Query]) -> None:
        began = _now()
        has_response = asyncio.Event()
        queries = [asyncio.create_task(_send(query, has_response)) for query in targets + witnesses]
        try:
            async with asyncio.timeout(PROBE_SECONDS):
                await has_response.wait()
        except TimeoutError:
            return  # no response is quick, so the whole cluster is slow
        else:
            seconds = max(PROBE_SECONDS, FACTOR * (_now() - began))
            target_queries = queries[: len(targets)]
            _, unanswered = await asyncio.wait(target_queries, timeout=seconds)
            if unanswered:
                self._hangs_until = _now() + MEMORY_SECONDS
        finally:
            for query in queries:
                query.cancel()


async def _send(query: Query, has_response: asyncio.Event) -> None:
    from grpc.aio import AioRpcError, UsageError

    with suppress(AioRpcError, UsageError):
        await query()
        has_response.set()


def _now() -> float:
    return asyncio.get_running_loop().time()

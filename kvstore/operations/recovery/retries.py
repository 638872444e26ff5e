"""Runs the steps of log shipping so that a failure of the destination never stops the member.

await retrier.attempt(writer.ship)               # once
await retrier.retry(writer.ship)                 # until it succeeds, with delays of 0.25 s, 0.5 s, 1 s, ...
await retrier.repeat(writer.ship, interval=2.0)  # the same, and again 2 s after each success
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, final

from kvstore.operations.recovery.timeline_checks import Diverged

FIRST_RETRY_SECONDS: Final = 0.25
RETRY_SECONDS_MAX: Final = 4.0

Work = Callable[[], Awaitable[None]]


@final
class Retrier:
    def __init__(self, on_failure: Callable[[Exception], None], on_diverged: Work) -> None:
        """on_diverged: is awaited if a step finds that the shipped log has entries that this cluster lacks."""
        self._on_failure = on_failure
        self._on_diverged = on_diverged

    async def repeat(self, work: Work, *, interval: float, retry_delay_max: float | None = None) -> None:
        while True:
            await self.retry(work, delay_max=retry_delay_max)
            await asyncio.sleep(interval)

    async def retry(self, work: Work, *, delay_max: float | None = None) -> None:
        if delay_max is None:
            delay_max = RETRY_SECONDS_MAX
        delay = FIRST_RETRY_SECONDS
        while not await self.attempt(work):
            await asyncio.sleep(delay)
            delay = min(2 * delay, delay_max)

    async def attempt(self, work: Work) -> bool:
        """Run `work` and return whether it succeeded."""
        try:
            return await self._run_handling_divergence(work)
        except Exception as error:  # from `work` or from `on_diverged`; it would end the shipping task
            self._on_failure(error)
            return False

    async def _run_handling_divergence(self, work: Work) -> bool:
        try:
            await work()
        except Diverged:
            await self._on_diverged()
            return False
        return True

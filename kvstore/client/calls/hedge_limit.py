"""Limits how many slow calls at one endpoint are also sent to another member, until that has proved to help.

In an overloaded cluster, all calls become slow together. If each were hedged, the load would double just then. So only
a few calls try another member. If one of them gets its response there first, the other calls follow.
"""

import asyncio
import math
from typing import Any, Final, final

TRIALS_MAX: Final = 16
LIFTED_SECONDS: Final = 1.0  # for this long after a hedge has won, there is no limit


@final
class HedgeLimit:
    def __init__(self) -> None:
        self._running = 0
        self._lifted_until = -math.inf

    @property
    def allows_another(self) -> bool:
        return self._running < TRIALS_MAX or asyncio.get_running_loop().time() < self._lifted_until

    def add(self, hedge: asyncio.Task[Any]) -> None:
        self._running += 1
        hedge.add_done_callback(self._finished)

    def _finished(self, hedge: asyncio.Task[Any]) -> None:
        self._running -= 1
        # A hedge is cancelled if the slow attempt gets its response first.
        has_won = not hedge.cancelled() and hedge.exception() is None
        if has_won:
            self._lifted_until = hedge.get_loop().time() + LIFTED_SECONDS

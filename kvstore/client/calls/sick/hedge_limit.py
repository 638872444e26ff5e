"""Limits how many slow calls at one endpoint are also sent to another member, until that has proved to help.

In an overloaded cluster, all calls become slow together. If each were hedged, the load would double just then. So only
a few calls try another member. If one of them gets its response there first, the other calls follow.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final, final

TRIALS_MAX: Final = 16
LIFTED_SECONDS: Final = 1.0  # for this long after a hedge has won, there is no limit
SHORT_TIMEOUT_SECONDS: Final = 1.0  # a call with at most this timeout has no time to wait for the other calls' hedges


@final
class HedgeLimit:
    def __init__(self) -> None:
        self._running = 0
        self._lifted_until = -math.inf

    def allows_another(self, timeout: float) -> bool:
        """Return whether one more call, which has this timeout, may be hedged."""
        if self._running < TRIALS_MAX or timeout <= SHORT_TIMEOUT_SECONDS:
            return True
        return asyncio.get_running_loop().time() < self._lifted_until

    def add(self, hedge: asyncio.Task[Any], is_final_error: Callable[[BaseException], bool]) -> None:
        """Count a hedge while it runs. It wins with a response, or with an error that is the call's final result."""

        def finished(_: object) -> None:
            self._running -= 1
            if hedge.cancelled():  # the slow attempt has got its response first
                return
            error = hedge.exception()
            if error is None or is_final_error(error):
                self._lifted_until = hedge.get_loop().time() + LIFTED_SECONDS

        self._running += 1
        hedge.add_done_callback(finished)

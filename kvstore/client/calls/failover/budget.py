"""Limits how many slow calls at one endpoint are also sent to another member.

In an overloaded cluster, all calls become slow together. If each were hedged, the load would double just then. So the
calls take turns. If another member is healthy, each turn is short.
"""

import asyncio
from typing import Any, Final, final

from kvstore.rpc.wire.deadlines import Expiring

HEDGED_CALLS_MAX: Final = 16


@final
class HedgeBudget:
    def __init__(self) -> None:
        self._running = 0
        self._waiting: dict[Expiring, None] = {}  # the oldest first

    @property
    def has_room(self) -> bool:
        return self._running < HEDGED_CALLS_MAX

    def notify_of_room(self, hedge: Expiring) -> None:
        """Call the hedge's `expire` when its turn has come."""
        self._waiting[hedge] = None

    def withdraw(self, hedge: Expiring) -> None:
        self._waiting.pop(hedge, None)

    def charge(self, attempt: asyncio.Task[Any]) -> None:
        """Count a second attempt for as long as it runs."""
        self._running += 1
        attempt.add_done_callback(self._release)

    def _release(self, _: object) -> None:
        self._running -= 1
        if self._waiting:
            next(iter(self._waiting)).expire()

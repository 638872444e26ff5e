"""Keeps a consumer's messages while a task holds the GIL or does not yield to gevent.

Such a task also stops the client's background loop. The keeper process of kvstore's own workers then stands in.
"""

import asyncio
import math
from typing import Final, final

from kvstore.client.background_loop import loop_thread

PULSE_SECONDS: Final = 0.3


@final
class ConsumerKeeper:
    """Starts and stops its process outside the background loop, because under gevent both switch greenlets."""

    def __init__(self, url: str, lease: int, queues: list[str], max_blocked_seconds: int) -> None:
        from kvstore.tasks.processes.keeper import Keeper  # publishers are spared this import

        # The default is no limit, since a task that blocks for longer would succeed and then run again, without end.
        limit = max_blocked_seconds or math.inf
        self._keeper = Keeper(lambda: (url, {}), queues, reports_starts=False, blocked_seconds_max=limit)
        self._keeper.lease = lease
        self._keeper.pulse(deadline=math.inf)  # the first pulse starts the process
        self._pulsing = loop_thread().call(lambda: asyncio.create_task(self._pulse()))

    async def _pulse(self) -> None:
        while True:
            self._keeper.pulse(deadline=math.inf)
            await asyncio.sleep(PULSE_SECONDS)

    async def _stop_pulsing(self) -> None:
        self._pulsing.cancel()

    def close(self) -> None:
        loop_thread().clean_up(self._stop_pulsing())
        self._keeper.close()

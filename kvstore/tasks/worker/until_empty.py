"""Finds out when a worker with the option `until_empty` has no work left.

Nor do future runs of schedules, or a group whose remaining tasks are in other queues. The worker exits with 0 even if
it leaves such tasks behind.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, final

from kvstore.client.errors import Overloaded, Unavailable
from kvstore.client.logs import Logger
from kvstore.tasks.app import App
from kvstore.tasks.worker.job import Job

log = Logger("kvstore.tasks.worker")

POLL_SECONDS: Final = 0.1
# This many polls in a row must find no work, since a failed group's final task is updated with a delay.
EMPTY_POLLS: Final = 3


@final
class EmptyQueueWatcher:
    """Polls a worker's queues. Dead letters and the waiting tasks of paused queues do not count as work."""

    def __init__(self, app: App, queues: Sequence[str], jobs: Mapping[int, Job], stopping: asyncio.Event) -> None:
        self._app = app
        self._queues = queues
        self._jobs = jobs
        self._stopping = stopping
        # By queue: the number of dead-lettered, waiting and delayed tasks at the last poll.
        self._leftover_counts: dict[str, int] = {}

    async def wait(self) -> None:
        """Return when no work is left, or when the worker is stopping anyway."""
        empty_polls = 0
        while empty_polls < EMPTY_POLLS:
            if self._stopping.is_set():
                return
            await asyncio.sleep(POLL_SECONDS)
            if self._jobs or await self._poll_for_work():
                empty_polls = 0
            else:
                empty_polls += 1

        if any(self._leftover_counts.values()):
            log.warning("stopping although the queues have dead letters or paused tasks", counts=self._leftover_counts)

    async def _poll_for_work(self) -> bool:
        """Update `_leftover_counts`, and return whether work is left. An outage counts as work."""
        try:
            queues = await self._app.client.tasks.queues(*self._queues)
        except Unavailable, Overloaded:
            return True

        self._leftover_counts = {queue.name: queue.dead + queue.waiting + queue.delayed for queue in queues}
        if any(queue.running for queue in queues):
            return True
        return any(queue.waiting or queue.delayed for queue in queues if not queue.paused)

"""Tells the cluster how many attempts to assign to a worker, and from which queues.

A job is *held back* while the cluster refuses its outcome, because of a rate limit or a lack of space. Such a job must
not stop the other queues, so it uses up no capacity. To bound the number of these jobs, a queue is left out while it
has enough of them to fill the worker. With a capacity of 8 and the queues "mail" and "video":

    3 jobs of "mail" are held back: the worker asks for 11 attempts, from both queues
    8 jobs of "mail" are held back: the worker asks for 16 attempts, and for new ones only from "video"
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, final

from kvstore.client.logs import Logger
from kvstore.client.tasks.work import WorkStream
from kvstore.common.queues.task_rules import CAPACITY_MAX
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.runner import Runner

log = Logger("kvstore.tasks.worker")


class _Demand(NamedTuple):
    queues: list[str]
    capacity: int  # includes the attempts that the worker holds already


@final
class Registration:
    """Keeps the cluster informed of a worker's demand for attempts."""

    def __init__(
        self,
        queues: list[str],
        jobs: Mapping[int, Job],
        runner: Runner,
        stopping: asyncio.Event,
        *,
        jobs_max: int,
        abandoned_max: int,
    ) -> None:
        self._queues = queues
        self._jobs = jobs
        self._runner = runner
        self._stopping = stopping
        self._jobs_max = jobs_max
        self._abandoned_max = abandoned_max  # the number of hanging functions at which the worker takes no more tasks
        self._sent = _Demand(queues, jobs_max)

    def capacity(self) -> int:
        """Return the number of jobs that the worker may have now, apart from those that are held back."""
        if self._stopping.is_set() or len(self._runner.abandoned) >= self._abandoned_max:
            return 0
        return self._jobs_max

    def note_new_stream(self) -> None:
        """Record the demand with which each stream is opened."""
        self._sent = _Demand(self._queues, self.capacity())

    def update(self, stream: WorkStream) -> None:
        """Send the worker's demand if it has changed."""
        demand = self._demand()
        if demand == self._sent or self._stopping.is_set():
            return
        self._sent = demand
        stream.set_capacity(demand.capacity, demand.queues)

        abandoned = len(self._runner.abandoned)
        if abandoned >= self._abandoned_max:
            log.error("too many task functions hang; taking no tasks until some return", count=abandoned)

    def _demand(self) -> _Demand:
        capacity = self.capacity()
        held_back = Counter([job.task.queue for job in self._jobs.values() if job.is_held_back])
        queues = [queue for queue in self._queues if held_back[queue] < capacity]
        if not queues:
            return _Demand(self._queues, capacity=0)
        return _Demand(queues, min(capacity + held_back.total(), CAPACITY_MAX))

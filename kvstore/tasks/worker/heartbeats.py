"""A worker's heartbeats, which tell the cluster that its jobs are alive.

One heartbeat covers all jobs. It carries their progress texts, such as "3/10", and lists the jobs that have had to wait
for the cluster, so that the cluster does not enforce their `run_timeout`.
"""

import asyncio
import math
import time
from collections.abc import Mapping
from typing import Final, final

from kvstore.client.logs import Logger
from kvstore.client.tasks.work import WorkStream
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.registration import Registration
from kvstore.tasks.worker.runner import Runner

log = Logger("kvstore.tasks.worker")

HEARTBEATS_PER_TIMEOUT: Final = 4  # the number of heartbeats within a task's `heartbeat_timeout`
INTERVAL_SECONDS_MIN: Final = 0.02
BLOCKED_WARNING_SECONDS: Final = 2.0


@final
class Heartbeats:
    """Sends a heartbeat every `interval` seconds, and more often while a job needs that."""

    def __init__(
        self, jobs: Mapping[int, Job], runner: Runner, keeper: Keeper, registration: Registration, interval: float
    ) -> None:
        self.interval = interval
        self._jobs = jobs  # by fencing token
        self._runner = runner
        self._keeper = keeper
        self._registration = registration
        self._last_sent_at = 0.0  # in monotonic time

    async def run(self, stream: WorkStream) -> None:
        """Send the regular heartbeats and any change of the worker's capacity, until this call is cancelled."""
        self._registration.note_new_stream()
        while True:
            # Without this pulse, the keeper process takes the event loop to be blocked, and acts for the worker.
            self._keeper.pulse(self._runner.loop_calls.earliest_deadline)
            if self._jobs:
                self._send(stream)
            self._registration.update(stream)
            await _sleep_and_warn_if_blocked(self.interval)

    def send_extra(self, stream: WorkStream, job: Job) -> None:
        """Send additional heartbeats until the job ends, if the regular ones are too rare for its timeout."""
        needed_interval = job.task.heartbeat_timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT
        has_ended = self._jobs.get(job.assignment.token) is not job
        if has_ended or not 0 < needed_interval < self.interval:
            return

        interval = max(needed_interval, INTERVAL_SECONDS_MIN)
        if time.monotonic() - self._last_sent_at > interval / 2:  # otherwise a recent heartbeat has covered this job
            self._send(stream)
        asyncio.get_running_loop().call_later(interval, self.send_extra, stream, job)

    def _send(self, stream: WorkStream) -> None:
        progress = {}
        waived_timeouts = []
        for token, job in self._jobs.items():
            progress[token] = job.progress
            job.progress = ""
            waits_for_cluster = job.is_reporting or job.has_met_outage
            has_deadline = job.deadline < math.inf
            if waits_for_cluster and has_deadline:
                waived_timeouts.append(token)
        stream.beat(progress, waived_timeouts)
        self._last_sent_at = time.monotonic()


async def _sleep_and_warn_if_blocked(seconds: float) -> None:
    due = time.monotonic() + seconds
    await asyncio.sleep(seconds)
    late = time.monotonic() - due
    if late > BLOCKED_WARNING_SECONDS:
        log.warning("worker was blocked; run CPU-bound or blocking tasks isolated", seconds=round(late, 1))

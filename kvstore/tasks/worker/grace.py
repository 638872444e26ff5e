"""Keeps a task with a `key` or with `debounce` from being overtaken while its stopped function still runs.

The cluster frees the task's key, and starts its duplicate, when the worker reports the attempt. So the worker delays
that report until the function has ended, for at most GRACE_SECONDS.

The wait covers a child process and the steps of a run, but no thread that the function has started, as with
`asyncio.to_thread`. Meanwhile the task keeps its place in the worker, and a request to retry or delete it is refused.
"""

import asyncio
import time
from typing import Final

from kvstore.client.logs import Logger
from kvstore.tasks.change import Attempt
from kvstore.tasks.worker.job import Job

log = Logger("kvstore.tasks.worker")

GRACE_SECONDS: Final = 10.0


def key_grace_seconds(job: Job) -> float:
    """Return how long the job's report may wait for its function. As for a step, a `run_timeout` gives no grace."""
    holds_key = job.task.key or job.task.debounce
    return GRACE_SECONDS if holds_key and not job.has_timed_out else 0.0


async def wait_for_leftovers(job: Job, attempt: Attempt) -> None:
    """Wait until all that the attempt has left running has ended, or its grace is over."""
    grace = key_grace_seconds(job)
    if not grace:
        return
    deadline = min(job.stopped_at, time.monotonic()) + grace  # a workflow run can also stop by itself
    # A workflow adds its steps as it ends, and a step adds its thread.
    while running := [leftover for leftover in attempt._leftovers if not leftover.done()]:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            log.warning("a stopped task has not ended; the next task with its key may overtake it", task=job.task.id)
            return
        await asyncio.wait(running, timeout=remaining)

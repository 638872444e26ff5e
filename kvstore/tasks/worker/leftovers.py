"""Keeps a task with a `key` or with `debounce` from being overtaken while its stopped function still runs.

The cluster frees the task's key, and starts its duplicate, when the worker reports the attempt. So the worker delays
that report until the function has ended. The wait also ends when the attempt does: at its `run_timeout` or `deadline`,
by a forced cancellation, or because the worker is about to exit.

The wait covers a child process, and the thread of a run's step until that step's `grace` or `run_timeout` has passed.
It covers no thread that the function has started, as with `asyncio.to_thread`. Meanwhile the task keeps its place in
the worker, and a request to retry or delete it is refused.
"""

import asyncio
import time
from typing import Final

from kvstore.client.errors import ClientError, NotFound
from kvstore.common.queues.task_rules import holds_key
from kvstore.tasks.change import Attempt
from kvstore.tasks.worker.job import Job

POLL_SECONDS: Final = 1.0


async def wait_for_leftovers(job: Job, attempt: Attempt) -> None:
    """Wait until all that the attempt has left running has ended, or there is no key to hold any more."""
    if not holds_key(job.task) or job.has_timed_out:
        return
    job.key_release = release = asyncio.get_running_loop().create_future()
    # A workflow adds its steps as it ends, and a step adds its thread.
    while running := [leftover for leftover in attempt._leftovers if not leftover.done()]:
        ended, _ = await asyncio.wait([*running, release], timeout=POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if release.done() or time.monotonic() > job.deadline:
            return
        if not ended and not await _is_still_assigned(job):
            return


async def _is_still_assigned(job: Job) -> bool:
    """Ask the cluster, since it sends the same notice when it cancels an attempt and when it takes one away."""
    try:
        info = await job.client.tasks.get(job.task.id, exact=True, timeout=POLL_SECONDS)
    except ClientError as error:
        return not isinstance(error, NotFound)
    return info.state == "running" and info.attempt == job.assignment.number

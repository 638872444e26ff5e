"""Repeats the background jobs that measure and free space."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.store.periodic import Changes, Pause
from kvstore.store.replica import INTERRUPTIONS, Replica

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 1.0
REST_SECONDS_MAX: Final = 10.0
QUIET_SECONDS: Final = 2.0  # the least `idle_seconds` while the state does not change


@dataclass(frozen=True, slots=True)
class SpaceJob:
    """A job keeps its progress in the replicated state, or can start anew, so that any leader can take it over."""

    name: str  # completes "could not ..." in the log
    step: Callable[[], Awaitable[bool | None]]  # returns True if it is making progress; raises KvError
    # The minimum time between two steps.
    pause_seconds: float = 0
    # After a step that made no progress, the pause grows to `rest_factor` times the step's duration. Unless `wakeup` is
    # set, the job also waits for the next beat of `idle_seconds` (store/periodic.py).
    rest_factor: float = 0
    idle_seconds: float = 0
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)


async def run(replica: Replica, job: SpaceJob, changes: Changes) -> None:
    """Run the job until this call is cancelled. A failure that repeats is logged once."""
    pause = Pause(changes, job.wakeup)
    last_failure = ""
    while True:
        start = replica.now()
        try:
            is_making_progress = await job.step()
        except KvError as error:
            if error.message != last_failure and error not in INTERRUPTIONS:
                log.warning(f"could not {job.name}", reason=error.message)
            last_failure = error.message
            await asyncio.sleep(max(job.pause_seconds, RETRY_SECONDS))
            continue

        last_failure = ""
        if is_making_progress:
            await asyncio.sleep(job.pause_seconds)
            continue
        rest_seconds = min(job.rest_factor * (replica.now() - start), REST_SECONDS_MAX)
        pause_ends_at = replica.now() + max(job.pause_seconds, rest_seconds)
        if job.idle_seconds:
            await pause.wait(job.idle_seconds, max(job.idle_seconds, QUIET_SECONDS))
        await asyncio.sleep(max(pause_ends_at - replica.now(), 0))

"""The leader's check that the timer of each schedule matches its cron expression or interval.

A timer is wrong after the cluster's time was corrected. A member of an earlier release may also have computed it from a
wrong wall clock, or have left the schedule without a timer. The check runs once in each leader's term and after each
correction. It keeps no state, so it may be interrupted at any point.
"""

import asyncio
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.pb.command_pb2 import ScheduleTime, TimeCommand
from kvstore.pb.tasks_pb2 import TaskSchedule
from kvstore.queues.state.tasks.tables.schedules import list_schedules
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.queues.timers.cron import next_time
from kvstore.queues.timers.timers import POLL_SECONDS, SCHEDULE_BUDGET_SECONDS
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.time_corrections import read_offset

CHECK_SECONDS: Final = 1.0
INTERVAL_SLACK_MS: Final = 60_000  # how far a timer may exceed its interval, to allow for clock skew

log = structlog.get_logger(__name__)


async def run(replica: Replica) -> None:
    last_checked = (0, 0)  # the term and the time correction at the last complete check
    while True:
        await asyncio.sleep(seconds_to_beat(CHECK_SECONDS))
        if not replica.leads:
            continue
        current = (replica.node.term, read_offset(replica.store))
        if current != last_checked:
            try:
                await replica.linearizable()
                await check_schedules(replica)
            except KvError as error:
                log.info("could not check the schedules", reason=error.message)
                continue
            except Exception:  # Only log the error. Every leader would hit it, so exiting would stop the whole cluster.
                log.exception("could not check the schedules")
            last_checked = current


async def check_schedules(replica: Replica) -> None:
    """Correct the timer of each schedule whose next run time is wrong. Raises KvError."""
    last_name = ""  # sorts before every name
    pause_at = replica.now() + SCHEDULE_BUDGET_SECONDS
    while replica.leads:
        page = list_schedules(replica.store, last_name, count=1)
        if not page:
            return
        schedule = page[0]
        last_name = schedule.name

        now_ms = replica.log_time() // MILLISECOND
        offset_ms = read_offset(replica.store) // MILLISECOND
        next_ms = _right_time(schedule, now_ms, offset_ms)
        if next_ms != schedule.next_ms:
            moved = ScheduleTime(name=schedule.name, timer=schedule.timer, next_ms=next_ms)
            await replica.propose_one(Op.TIME, TimeCommand(move_schedule=moved).SerializeToString())
            log.info("corrected the next run time of a schedule", schedule=schedule.name)
            pause_at = replica.now() + SCHEDULE_BUDGET_SECONDS
        elif replica.now() >= pause_at:  # cron expressions are slow to evaluate, so let other work run
            await asyncio.sleep(POLL_SECONDS)
            pause_at = replica.now() + SCHEDULE_BUDGET_SECONDS


def _right_time(schedule: TaskSchedule, now_ms: int, offset_ms: int) -> int:
    """Return the time at which the schedule should run next."""
    if schedule.paused or _keeps_timer(schedule, now_ms):
        return schedule.next_ms
    # This copy lacks the stored `next_ms`, which may be wrong and from which an interval would be counted.
    calendar = TaskSchedule(cron=schedule.cron, time_zone=schedule.time_zone, every_ms=schedule.every_ms)
    try:
        return next_time(calendar, now_ms, offset_ms)
    except KvError as error:
        log.error("could not compute the next run time of a schedule", schedule=schedule.name, reason=error.message)
        return schedule.next_ms


def _keeps_timer(schedule: TaskSchedule, now_ms: int) -> bool:
    """Whether the schedule has a timer that is due, or that is at most one interval away."""
    latest_ms = now_ms
    if schedule.every_ms:
        latest_ms += schedule.every_ms + INTERVAL_SLACK_MS
    has_timer = schedule.next_ms > 0
    return has_timer and schedule.next_ms <= latest_ms

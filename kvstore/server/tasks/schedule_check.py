"""The leader's check that the timer of each schedule matches its cron expression or interval.

A timer is wrong after the cluster's time was corrected. A member of an earlier release may also have computed it from a
wrong wall clock, or have left the schedule without a timer. The check runs once in each leader's term and after each
correction. It keeps no state, so it may be interrupted at any point.
"""

import asyncio
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.command_pb2 import ScheduleTime, TimeCommand
from kvstore.pb.tasks_pb2 import TaskSchedule
from kvstore.server.replica import Replica
from kvstore.server.tasks.cron import next_time
from kvstore.server.tasks.timers import CALENDAR_SECONDS, POLL_SECONDS
from kvstore.state.command import Op
from kvstore.state.tasks.tables.schedules import list_schedules
from kvstore.state.tasks.timer_rows import MILLISECOND

CHECK_SECONDS: Final = 1.0
INTERVAL_SLACK_MS: Final = 60_000  # how far a timer may exceed its interval, to allow for clock skew

log = structlog.get_logger(__name__)


async def run(replica: Replica) -> None:
    checked = (0, 0)  # the term and the time correction at the last complete check
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        if not replica.leads or replica.store.feature_level < schema.LEVEL_ISOLATION:
            continue
        wanted = (replica.node.term, read_offset(replica.store))
        if wanted != checked:
            try:
                await replica.linearizable()
                await check_schedules(replica)
            except KvError as error:
                log.info("could not check the schedules", reason=error.message)
                continue
            except Exception:  # Only log the error. Every leader would hit it, so exiting would stop the whole cluster.
                log.exception("could not check the schedules")
            checked = wanted


async def check_schedules(replica: Replica) -> None:
    """Correct the timer of each schedule whose next run time is wrong. Raises KvError."""
    after = ""
    pause_at = replica.now() + CALENDAR_SECONDS
    while replica.leads and (page := list_schedules(replica.store, after, 1)):
        schedule = page[0]
        after = page[0].name
        next_ms = _right_time(schedule, replica.log_time() // MILLISECOND, read_offset(replica.store) // MILLISECOND)
        if next_ms != schedule.next_ms:
            moved = ScheduleTime(name=schedule.name, timer=schedule.timer, next_ms=next_ms)
            await replica.propose_one(Op.TIME, TimeCommand(move_schedule=moved).SerializeToString())
            log.info("corrected the next run time of a schedule", schedule=schedule.name)
            pause_at = replica.now() + CALENDAR_SECONDS
        elif replica.now() >= pause_at:
            await asyncio.sleep(POLL_SECONDS)
            pause_at = replica.now() + CALENDAR_SECONDS


def _right_time(schedule: TaskSchedule, now_ms: int, offset_ms: int) -> int:
    is_due = 0 < schedule.next_ms <= now_ms
    in_interval = schedule.every_ms and 0 < schedule.next_ms <= now_ms + schedule.every_ms + INTERVAL_SLACK_MS
    if schedule.paused or is_due or in_interval:
        return schedule.next_ms
    calendar = TaskSchedule(cron=schedule.cron, time_zone=schedule.time_zone, every_ms=schedule.every_ms)
    try:
        return next_time(calendar, now_ms, offset_ms)
    except KvError as error:
        log.error("could not compute the next run time of a schedule", schedule=schedule.name, reason=error.message)
        return schedule.next_ms

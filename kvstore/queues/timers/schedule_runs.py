"""Adds the runs of due schedules to the leader's proposal (timers.py), and logs the runs that were skipped.

The leader decides two things for each schedule: whether the store has room for its task, and when it runs next.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.pb.tasks_pb2 import TaskSchedule, TasksDue
from kvstore.queues.space.demand import task_bytes
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import schedules
from kvstore.queues.state.tasks.tables.schedules import read_schedule
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.queues.timers.cron import EVERY_MS_MIN, next_time, too_long
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import raised
from kvstore.store.state.mvcc.history.time_corrections import read_offset

log = structlog.get_logger(__name__)

LOG_SECONDS: Final = 60.0  # the least time between two log lines about skipped runs
LOGGED_NAMES_MAX: Final = 20  # the schedules that one log line names
POSTPONED_MS: Final = 3_600_000  # the delay of a schedule whose next run time could not be computed
NO_NEXT_RUN: Final = 0

# Whether the store has room, given a queue, the size of a new task, and the bytes that the same proposal already adds.
HasRoom = Callable[[str, int, int], bool]


@final
class ScheduleRuns:
    """Adds schedules to one proposal, `due`, which is made at the log time `now`."""

    def __init__(self, replica: Replica, has_room: HasRoom, due: TasksDue, now: int) -> None:
        self._replica = replica
        self._has_room = has_room
        self._due = due
        self._now_ms = now // MILLISECOND
        self._reserved_bytes = 0

    def try_add(self, timer: bytes, name: str) -> bool:
        """Add a schedule's timer and its next run time. Return False if it must wait for another proposal."""
        due = self._due
        must_skip_run = not self._reserve_room(name)
        # `is_full` says that the store is full. A proposal has one such flag, so it runs or skips all of its schedules.
        proposal_skips_runs = due.is_full
        has_schedules = bool(due.next)
        if has_schedules and must_skip_run != proposal_skips_runs:
            return False
        due.is_full = must_skip_run
        due.timers.append(timer)
        due.next[name] = self._next_run_time(name)
        return True

    def _reserve_room(self, name: str) -> bool:
        """Reserve the size of a schedule's task. Return False if the store has no room for it."""
        store = self._replica.store
        schedule = read_schedule(TaskRows(store), name)
        if schedule is None:
            return True  # a deleted schedule creates no task
        size = task_bytes(schedule.task)
        if AlarmType.NOSPACE in raised(store) or not self._has_room(schedule.task.queue, size, self._reserved_bytes):
            return False
        self._reserved_bytes += size
        return True

    def _next_run_time(self, name: str) -> int:
        """Return the schedule's next run time after the run that is due, or NO_NEXT_RUN."""
        schedule = read_schedule(TaskRows(self._replica.store), name)
        if schedule is None:
            return NO_NEXT_RUN  # the applier will also find that the schedule is gone
        try:
            correction_ms = read_offset(self._replica.store) // MILLISECOND  # how far the clock was set back
            if self._has_missed_several_runs(schedule, correction_ms):
                log.info("a schedule has missed several runs, and makes up for one", schedule=name)
            return next_time(schedule, self._now_ms, correction_ms)
        except KvError as error:
            log.error("could not compute the next run time of a schedule", schedule=name, reason=error.message)
            # Postpone the run, since the next leader may know a time zone that this member lacks. If the schedule's
            # text is too long, it gets no next run instead, since no member will parse it.
            return NO_NEXT_RUN if too_long(schedule) else self._now_ms + POSTPONED_MS

    def _has_missed_several_runs(self, schedule: TaskSchedule, correction_ms: int) -> bool:
        if self._now_ms - schedule.next_ms < EVERY_MS_MIN:
            return False  # no schedule has a shorter interval, so the second run need not be computed
        second_run_ms = next_time(schedule, schedule.next_ms, correction_ms)
        return second_run_ms <= self._now_ms


@final
class SkippedRuns:
    """Logs the schedules that skip runs. The applier decides on a skip, and counts it in the schedule's `skipped`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._counts_before: dict[str, int] = {}  # by schedule: its `skipped` before the last proposal
        self._unlogged: set[str] = set()  # the schedules that have skipped a run since the last log line
        self._log_at = -math.inf

    def before_proposal(self, names: Iterable[str]) -> None:
        """Remember the counts of the schedules whose runs are about to be proposed."""
        self._counts_before = {name: self._count(name) for name in names}

    def report(self) -> None:
        """Log the schedules that have skipped a run since `before_proposal`.

        At most one line is logged every LOG_SECONDS. Schedules that skip a run in between appear in the next line.
        """
        counts_before = self._counts_before
        self._counts_before = {}
        for name, count_before in counts_before.items():
            if self._count(name) > count_before:
                self._unlogged.add(name)

        if self._unlogged and self._replica.now() >= self._log_at:
            log.info(
                "schedules have skipped runs, because their last tasks are unfinished or a quota is full",
                count=len(self._unlogged),
                schedules=sorted(map(schedules.given_name, self._unlogged))[:LOGGED_NAMES_MAX],
            )
            self._unlogged.clear()
            self._log_at = self._replica.now() + LOG_SECONDS

    def _count(self, name: str) -> int:
        schedule = read_schedule(TaskRows(self._replica.store), name)
        return 0 if schedule is None else schedule.skipped

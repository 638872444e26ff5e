"""The leader proposes the task timers that are due. The applier checks them again against the entry's time.

A timer is a row whose key sorts by the time at which it is due. Its value is one byte for its kind, followed by its
subject, such as the id of a task or the name of a schedule.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.pb.tasks_pb2 import TaskCommand, TasksDue
from kvstore.server.replica import Replica
from kvstore.server.requests.proposal import Proposal
from kvstore.server.space.demand import task_bytes
from kvstore.server.tasks.cron import EVERY_MS_MIN, next_time, too_long
from kvstore.state.applier import Result
from kvstore.state.cluster.alarms import raised
from kvstore.state.command import Op
from kvstore.state.queue_commands import Tasks
from kvstore.state.tasks.commands.timers import deletes_dead_letter
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables import schedules
from kvstore.state.tasks.tables.schedules import read_schedule
from kvstore.state.tasks.timer_rows import MILLISECOND, timers_until

POLL_SECONDS: Final = 0.1  # the polling interval, and so the longest delay of a task that is due
REFUSED_SECONDS: Final = 1.0  # the pause after a failure
LOG_SECONDS: Final = 60.0  # the least time between two log lines about dead letters, or about skipped runs
LOGGED_NAMES_MAX: Final = 20  # the schedules that one log line names
TIMERS_MAX: Final = 500  # maximum number of timers per proposal
CALENDAR_SECONDS: Final = 0.02  # time budget for schedules in one poll; the rest wait for the next poll
POSTPONED_MS: Final = 3_600_000  # the delay of a schedule whose next run time could not be computed
NO_NEXT_RUN: Final = 0
# A longer gap between two polls counts as an outage, during which workers could not report their results.
PAUSE_SECONDS: Final = 2.0
REPORT_SECONDS: Final = 5.0  # after an outage, how long workers get to report before their attempts time out

log = structlog.get_logger(__name__)


@final
class _SkippedRuns:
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


@final
class _RunTimeouts:
    """Finds the attempts that have exceeded their run timeout.

    A worker may have finished in time, but been unable to report that because the cluster had no leader. So after an
    outage, no attempt times out for REPORT_SECONDS.
    """

    def __init__(self) -> None:
        # Both times are read from the event loop's clock.
        self._polled_at = -math.inf
        self._grace_ends_at = 0.0

    def poll(self, ledger: Ledger, log_time: int) -> list[int]:
        """Return the fencing tokens of the attempts that time out now."""
        loop_time = asyncio.get_running_loop().time()
        had_outage = loop_time - self._polled_at > PAUSE_SECONDS
        self._polled_at = loop_time

        report_deadline = log_time + int(REPORT_SECONDS * 1000) * MILLISECOND
        if had_outage and ledger.overdue(report_deadline):
            self._grace_ends_at = loop_time + REPORT_SECONDS
        if loop_time < self._grace_ends_at:
            return []
        return ledger.overdue(log_time)[:TIMERS_MAX]


@final
class TaskClock:
    """Polls for delayed tasks, schedules and run timeouts that are due. One proposal is in flight at a time."""

    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        knows_time: Callable[[], bool] = lambda: True,
        has_room: Callable[[str, int, int], bool] = lambda *_: True,
    ) -> None:
        """`has_room` gets a queue, the size of a new task, and the bytes that the same proposal already adds."""
        self._has_room = has_room
        self._replica = replica
        self._knows_time = knows_time
        self._tasks = tasks
        self._proposing = False  # also true during the pause after a failure
        self._run_timeouts = _RunTimeouts()
        self._log_at = -math.inf
        self._skipped_runs = _SkippedRuns(replica)
        self._has_more = False  # whether timers are due that did not fit into the last proposal

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._poll()

    def _poll(self) -> None:
        if self._proposing or not self._replica.leads:
            return
        has_tasks = self._replica.store.format >= schema.FORMAT_TASKS
        if not has_tasks or not self._knows_time():
            return

        try:
            self._skipped_runs.report()
            due = self._collect_due(self._replica.log_time())
            self._skipped_runs.before_proposal(due.next)
        except Exception:  # Only log the error. Every leader would hit it, so exiting would stop the whole cluster.
            log.exception("could not find the timers that are due")
            self._proposing = True
            asyncio.get_running_loop().call_later(REFUSED_SECONDS, self._resume)
            return
        if due.ByteSize():
            self._proposing = True
            self._replica.propose([Proposal(Op.TASK, TaskCommand(due=due).SerializeToString(), self._on_result)])

    def _collect_due(self, now: int) -> TasksDue:
        """Collect the next proposal, and set `_has_more`.

        The proposal has the attempts that have timed out, the queues that a limit no longer blocks, and the timers that
        are due. For each schedule whose timer is due, the field `next` has the time of the following run.
        """
        ledger = self._tasks.ledger
        timers = self._scan_due_timers(now)
        rows = TaskRows(self._replica.store)
        due = TasksDue(tokens=self._run_timeouts.poll(ledger, now), queues=ledger.unblocked_queues(now))
        deadline = self._replica.now() + CALENDAR_SECONDS
        reserved_sizes: list[int] = []

        for timer, value in timers:
            if not value.startswith(schedules.TIMER):
                due.timers.append(timer)
                self._log_if_dead_letter(rows, timer, value)
                continue

            name = value.removeprefix(schedules.TIMER).decode()
            must_skip_run = not self._reserve_room(name, reserved_sizes)
            # A proposal has one flag, `is_full`, so it either runs or skips all of its schedules.
            has_schedules = bool(due.next)
            if has_schedules and must_skip_run != due.is_full:
                break
            due.is_full = must_skip_run
            due.timers.append(timer)
            due.next[name] = self._next_run_time(name, now // MILLISECOND)
            if self._replica.now() >= deadline:
                break

        self._has_more = len(timers) == TIMERS_MAX or len(due.timers) < len(timers)
        return due

    def _log_if_dead_letter(self, rows: TaskRows, timer: bytes, value: bytes) -> None:
        if self._replica.now() >= self._log_at and deletes_dead_letter(rows, timer, value):
            self._log_at = self._replica.now() + LOG_SECONDS
            # The first byte of the value is the timer's kind.
            task_id = value[1:].decode()
            log.info("deleting dead letters whose time to be kept has ended", first=task_id)

    def _reserve_room(self, name: str, reserved_sizes: list[int]) -> bool:
        """Add the size of a schedule's task to `reserved_sizes`. Return False if the store has no room for it."""
        store = self._replica.store
        schedule = read_schedule(TaskRows(store), name)
        if schedule is None or store.feature_level < schema.LEVEL_DELIVERY:
            return True
        size = task_bytes(schedule.task)
        if AlarmType.NOSPACE in raised(store) or not self._has_room(schedule.task.queue, size, sum(reserved_sizes)):
            return False
        reserved_sizes.append(size)
        return True

    def _next_run_time(self, name: str, now_ms: int) -> int:
        """Return the schedule's next run time after the run that is due, or NO_NEXT_RUN."""
        schedule = read_schedule(TaskRows(self._replica.store), name)
        if schedule is None:
            return NO_NEXT_RUN  # the applier will also find that the schedule is gone
        try:
            offset_ms = read_offset(self._replica.store) // MILLISECOND
            is_late = now_ms - schedule.next_ms >= EVERY_MS_MIN
            if is_late and next_time(schedule, schedule.next_ms, offset_ms) <= now_ms:
                log.info("a schedule has missed several runs, and makes up for one", schedule=name)
            return next_time(schedule, now_ms, offset_ms)
        except KvError as error:
            log.error("could not compute the next run time of a schedule", schedule=name, reason=error.message)
            # Postpone the run, since the next leader may know a time zone that this member lacks. If the schedule's
            # text is too long, it gets no next run instead, since no member will parse it.
            return NO_NEXT_RUN if too_long(schedule) else now_ms + POSTPONED_MS

    def _scan_due_timers(self, now: int) -> list[tuple[bytes, bytes]]:
        """Return the key and the value of the timers that are due, and note where the next scan can begin."""
        tasks = self._tasks
        end = timers_until(now)
        if tasks.timers_from >= end:
            return []

        rows = self._replica.store.scan(schema.TASK + tasks.timers_from, schema.TASK + end).rows(TIMERS_MAX)
        timers = [(row.removeprefix(schema.TASK), value) for row, value in rows]
        if timers:
            tasks.timers_from, _ = timers[0]
        else:
            tasks.timers_from = end
        return timers

    def _on_result(self, result: Result) -> None:
        """Resume polling, which finds any unprocessed timers again. If the proposal failed, wait first."""
        if isinstance(result, KvError):
            asyncio.get_running_loop().call_later(REFUSED_SECONDS, self._resume)
        else:
            self._resume()
            if self._has_more:  # poll again at once, so that due timers do not pile up
                asyncio.get_running_loop().call_soon(self._poll)

    def _resume(self) -> None:
        self._proposing = False

"""The leader proposes the task timers that are due. The applier checks them again against the entry's time.

A timer is a row whose key sorts by the time at which it is due. Its value is one byte for its kind, followed by its
subject, such as the id of a task or the name of a schedule.

After an outage, a new leader gives running tasks five seconds to complete before it applies a `run_timeout`.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import TaskCommand, TasksDue
from kvstore.queues.state.tasks.commands.timers import deletes_dead_letter
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import schedules
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, timers_until
from kvstore.queues.timers.schedule_runs import HasRoom, ScheduleRuns, SkippedRuns
from kvstore.store.periodic import Changes, Pause
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema

POLL_SECONDS: Final = 0.1  # the polling interval, and so the longest delay of a task that is due
QUIET_SECONDS: Final = 1.0  # the polling interval while nothing changes, and nothing is due within LOOK_AHEAD
LOOK_AHEAD: Final = 1200 * MILLISECOND  # exceeds QUIET_SECONDS, since the log time may run a tenth fast
RETRY_SECONDS: Final = 1.0  # the pause after a failure
LOG_SECONDS: Final = 60.0  # the least time between two log lines about dead letters
TIMERS_MAX: Final = 500  # maximum number of timers per proposal
SCHEDULE_BUDGET_SECONDS: Final = 0.02  # time budget for schedules in one poll; the rest wait for the next poll
# A longer gap between two polls counts as an outage, during which workers could not report their results.
OUTAGE_SECONDS: Final = 2.0
REPORT_SECONDS: Final = 5.0  # after an outage, how long workers get to report before their attempts time out

log = structlog.get_logger(__name__)

_Timer = tuple[bytes, bytes]  # the key and the value of its row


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
        had_outage = loop_time - self._polled_at > OUTAGE_SECONDS
        self._polled_at = loop_time

        # A grace period is needed only if some attempt would time out before it ends.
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
        has_room: HasRoom = lambda *_: True,
        changes: Changes | None = None,
    ) -> None:
        """`knows_time` returns whether this leader has learned the cluster's time. Until then, nothing is due.

        `has_room` returns whether the store has room for a schedule's task. If not, the schedule skips that run.
        """
        self._has_room = has_room
        self._replica = replica
        self._knows_time = knows_time
        self._tasks = tasks
        self._pause = Pause(changes)
        self._is_busy = False  # no poll runs while a proposal is in flight, or in the pause after a failure
        self._run_timeouts = _RunTimeouts()
        self._log_dead_letters_at = -math.inf
        self._skipped_runs = SkippedRuns(replica)

    async def run(self) -> None:
        quiet_seconds = POLL_SECONDS
        while True:
            await self._pause.wait(POLL_SECONDS, quiet_seconds)
            quiet_seconds = self._poll()

    def _poll(self) -> float:
        """Propose what is due. Return for how long no poll is needed, unless the state or the leadership changes."""
        if not self._replica.leads or self._replica.store.format < schema.FORMAT_TASKS:
            return math.inf
        if self._is_busy or not self._knows_time():
            return POLL_SECONDS

        try:
            self._skipped_runs.report()  # logs the schedules whose runs in the previous proposal were skipped
            due, has_more = self._collect_due(self._replica.log_time())
            self._skipped_runs.before_proposal(due.next)  # `next` has the due schedules' next run times, by name
            is_anything_due = due.ByteSize() > 0
            if not is_anything_due:
                return POLL_SECONDS if self._may_have_work_soon() else QUIET_SECONDS
        except Exception:  # Only log the error. Every leader would hit it, so exiting would stop the whole cluster.
            log.exception("could not find the timers that are due")
            self._pause_after_failure()
            return POLL_SECONDS

        self._is_busy = True
        on_result = partial(self._on_result, has_more=has_more)
        self._replica.propose([Proposal(Op.TASK, TaskCommand(due=due).SerializeToString(), on_result)])
        return POLL_SECONDS

    def _may_have_work_soon(self) -> bool:
        tasks = self._tasks
        soon = self._replica.log_time() + LOOK_AHEAD
        if tasks.ledger.running or tasks.ledger.unblocked_queues(soon):
            return True
        return bool(self._replica.store.scan(schema.TASK + tasks.timers_from, schema.TASK + timers_until(soon)).first())

    def _collect_due(self, now: int) -> tuple[TasksDue, bool]:
        """Return the next proposal, and whether more timers may be due than fit into it.

        The proposal has the attempts that have timed out, the queues that a limit no longer blocks, and the due timers.
        """
        ledger = self._tasks.ledger
        timers = self._scan_due_timers(now)
        due = TasksDue(tokens=self._run_timeouts.poll(ledger, now), queues=ledger.unblocked_queues(now))
        self._add_timers(due, timers, now)
        was_scan_cut_off = len(timers) == TIMERS_MAX
        were_some_left_out = len(due.timers) < len(timers)
        return due, was_scan_cut_off or were_some_left_out

    def _add_timers(self, due: TasksDue, timers: list[_Timer], now: int) -> None:
        """Add the timers to `due.timers` in order, until a schedule does not fit or the time for schedules is spent."""
        rows = TaskRows(self._replica.store)
        runs = ScheduleRuns(self._replica, self._has_room, due, now)
        deadline = self._replica.now() + SCHEDULE_BUDGET_SECONDS
        for key, value in timers:
            if value.startswith(schedules.TIMER):
                schedule_name = value.removeprefix(schedules.TIMER).decode()
                was_added = runs.try_add(key, schedule_name)  # appends to `due.timers` and `due.next`
                if not was_added or self._replica.now() >= deadline:
                    return
            else:
                due.timers.append(key)
                self._log_if_dead_letter(rows, key, value)

    def _log_if_dead_letter(self, rows: TaskRows, key: bytes, value: bytes) -> None:
        level = self._replica.store.feature_level
        if self._replica.now() >= self._log_dead_letters_at and deletes_dead_letter(rows, key, value, level):
            self._log_dead_letters_at = self._replica.now() + LOG_SECONDS
            # The first byte of the value is the timer's kind.
            task_id = value[1:].decode()
            log.info("deleting dead letters whose time to be kept has ended", first=task_id)

    def _scan_due_timers(self, now: int) -> list[_Timer]:
        """Return the key and the value of the timers that are due, and note where the next scan can begin."""
        tasks = self._tasks
        end = timers_until(now)
        if tasks.timers_from >= end:
            return []

        rows = self._replica.store.scan(schema.TASK + tasks.timers_from, schema.TASK + end).rows(TIMERS_MAX)
        timers = [(row.removeprefix(schema.TASK), value) for row, value in rows]
        if timers:
            first_key, _ = timers[0]
            tasks.timers_from = first_key  # if the proposal fails, the next scan must find these timers again
        else:
            tasks.timers_from = end
        return timers

    def _on_result(self, result: Result, *, has_more: bool) -> None:
        """Resume polling, which finds any unprocessed timers again. If the proposal failed, wait first."""
        if isinstance(result, KvError):
            self._pause_after_failure()
        else:
            self._resume()
            if has_more:  # poll again at once, so that due timers do not pile up
                asyncio.get_running_loop().call_soon(self._poll)

    def _pause_after_failure(self) -> None:
        self._is_busy = True
        asyncio.get_running_loop().call_later(RETRY_SECONDS, self._resume)

    def _resume(self) -> None:
        self._is_busy = False

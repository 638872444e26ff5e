"""The leader's clock for tasks. It proposes what has become due, and apply looks at it again by the entry's time."""

import asyncio
from collections.abc import Callable
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import TaskCommand, TasksDue
from kvstore.server.replica import Replica
from kvstore.server.requests.proposal import Proposal
from kvstore.server.task_calendar import next_time
from kvstore.state import schedules
from kvstore.state.applier import Result
from kvstore.state.command import Op
from kvstore.state.ledger import MILLISECOND, TIMERS, timer_row, timers_until
from kvstore.state.schedules import read_schedule
from kvstore.state.task_rows import TaskRows
from kvstore.state.tasks import Tasks

LOOK_SECONDS: Final = 0.1  # how much later than its time a task may start
REFUSED_SECONDS: Final = 1.0
TIMERS_MAX: Final = 500  # in one proposal
POSTPONED_MS: Final = 3_600_000

log = structlog.get_logger(__name__)


@final
class TaskClock:
    def __init__(self, replica: Replica, tasks: Tasks, entry_time: Callable[[], int]) -> None:
        """entry_time: what the next entry would say. The wall clock may be far from it, after somebody has set it."""
        self._replica = replica
        self._entry_time = entry_time
        self._tasks = tasks
        self._low = TIMERS  # no timer lies before it: a scan from the start would pass everything that has been deleted
        self._proposing = False
        self._has_more = False  # the last proposal was full
        replica.store.on_swap.append(self._restart)

    def _restart(self) -> None:
        self._low = TIMERS

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            self._look()

    def _look(self) -> None:
        if self._proposing or not self._replica.leads or self._replica.store.format < schema.FORMAT_3:
            return
        now, ledger = self._entry_time(), self._tasks.ledger
        due = TasksDue(tokens=ledger.overdue(now)[:TIMERS_MAX], queues=ledger.opened(now))
        for timer, value in self._timers(now):
            due.timers.append(timer)
            if value.startswith(schedules.TIMER):
                name = value[1:].decode()
                due.next[name] = self._next_time(name, now // MILLISECOND)
        self._has_more = len(due.timers) == TIMERS_MAX
        if due.ByteSize():
            self._proposing = True
            self._replica.propose([Proposal(Op.TASK, TaskCommand(due=due).SerializeToString(), self._proposed)])

    def _next_time(self, name: str, now_ms: int) -> int:
        schedule = read_schedule(TaskRows(self._replica.store), name)
        if schedule is None:
            return 0  # apply will find that it is gone
        try:
            return next_time(schedule, now_ms)
        except KvError as error:  # it was fine when it was set, at a member that knows more time zones
            log.error("a schedule cannot go on", schedule=name, reason=error.message)
            return now_ms + POSTPONED_MS

    def _timers(self, now: int) -> list[tuple[bytes, bytes]]:
        store = self._replica.store
        found = store.scan(schema.TASK + self._low, schema.TASK + timers_until(now)).rows(TIMERS_MAX)
        # What is applied from now on sets timers behind the newest entry's time only.
        self._low = found[0][0][1:] if found else max(self._low, timer_row(min(now, store.last_entry_time), 0))
        return [(row[1:], value) for row, value in found]

    def _proposed(self, result: Result) -> None:
        """What was not done is still there, and found again. Where it was refused, as by an alarm, not so soon."""
        if isinstance(result, KvError):
            asyncio.get_running_loop().call_later(REFUSED_SECONDS, self._look_again)
        else:
            self._look_again()
            if self._has_more:  # or timers would pile up wherever more are set than one proposal in a look takes
                asyncio.get_running_loop().call_soon(self._look)

    def _look_again(self) -> None:
        self._proposing = False

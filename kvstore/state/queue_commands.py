"""Tasks: the entry point of apply for task queues. It checks each command, routes it, and reports the outcome.

    submission.py   submit, cancel and retry tasks
    deletion.py     delete and prune finished tasks
    indexing.py     index the tasks of an upgraded cluster
    quotas.py       the quotas of queues
    dispatch.py     the messages of consumer groups
    gaps.py         what retention does to subscriptions
    staging.py      groups that are submitted in parts
    attempts.py     the commands of workers
    appends.py      the steps of workflow runs
    signals.py      the signals in transactions
    timers.py       delays, timeouts and schedules that are due
    lifecycle.py    the transitions of a task, which these share
    assignment.py   which worker gets which task

The error texts that these modules store with a task are replicated state. They cannot be reworded, because members of
different versions must compute the same hashes.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

from kvstore.auth.table import Identity
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import (
    Delivery,
    TaskCancelResponse,
    TaskCommand,
    TaskDeleteScheduleRequest,
    TaskJournalResponse,
    TaskSetQueueRequest,
    TaskSetScheduleRequest,
    TaskSetScheduleResponse,
)
from kvstore.state.cluster_time import time_offset
from kvstore.state.command import UnknownRequest
from kvstore.state.tasks.admission import level7_quotas, quotas
from kvstore.state.tasks.admission.ids import resolve
from kvstore.state.tasks.admission.limits import check_room
from kvstore.state.tasks.admission.permissions import refuse, refuse_isolated
from kvstore.state.tasks.commands import appends, attempts, deletion, indexing, submission, timers
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import MILLISECOND, TIMERS
from kvstore.state.topics import dispatch, gaps
from kvstore.state.topics import quotas as subscription_quotas
from kvstore.state.topics.subscriptions import (
    add_dead_letter,
    check_consumer,
    delete_subscription,
    set_subscription,
)
from kvstore.state.txn import AppliedResult

# The next two limits apply from LEVEL_ISOLATION on. Tasks over a limit wait for the leader's next proposal
# (server/tasks/timers.py).
STARTS_MAX: Final = 10_000  # maximum number of attempts started by one log entry
RUNNING_MAX: Final = 100_000  # maximum number of running attempts; every member keeps them in memory


class TaskEvents(NamedTuple):
    """The task changes of a write group. Services use them to notify workers and waiting clients."""

    assigned: list[Delivery]
    cancelled: list[tuple[int, int]]  # (worker, token) of attempts that are no longer wanted
    ended: list[str]
    queues: set[str]  # the queues that have changed


@final
class Tasks:
    """The state of all task queues. Only apply changes it; other code may listen to events and read the ledger."""

    def __init__(self, store: MvccStore) -> None:
        self._rows = TaskRows(store)
        self.lifecycle = Lifecycle(self._rows)
        self.ledger = self.lifecycle.ledger
        store.quotas.subscriptions = lambda: self.ledger.sources
        self.on_events: list[Callable[[TaskEvents], None]] = []  # called after each commit; must not raise
        self.on_assigned: list[Callable[[list[Delivery]], None]] = []  # called by `announce`; must not raise
        self._is_announced = False
        self._entry_time = 0
        self.mark = 0  # the id of a pending `mark` command (see task_hashes.py), or 0
        self.on_mark: list[Callable[[int], None]] = []  # called with that id right after the commit; must not raise
        # No stored timer sorts before this row key. The leader advances it, so that its scans skip deleted timers.
        self.timers_from = TIMERS
        self._store = store
        self._after_commit: list[Callable[[], None]] = []
        self._count()
        store.on_swap.append(self._reload)

    def _reload(self) -> None:
        self._rows.reload()
        self.ledger.load()
        self.timers_from = TIMERS
        self._count()

    def _count(self) -> None:
        self._store.task_bytes = self.ledger.totals.bytes

    def begin_entry(self, group: WriteGroup) -> None:
        self._entry_time = group.entry_time
        self.lifecycle.has_isolation = group.feature_level >= schema.LEVEL_ISOLATION
        self.lifecycle.has_delivery = group.feature_level >= schema.LEVEL_DELIVERY
        self.lifecycle.has_transactions = group.feature_level >= schema.LEVEL_TRANSACTIONS
        self.lifecycle.counts_errors = group.feature_level >= schema.LEVEL_WRITES
        self.lifecycle.has_run_status = group.feature_level >= schema.LEVEL_RUN_STATUS
        self.lifecycle.has_index = group.feature_level >= schema.LEVEL_TASK_INDEX
        self.lifecycle.has_finished_limit = group.feature_level >= schema.LEVEL_FINISHED_LIMIT
        if self.lifecycle.has_isolation:
            self.ledger.limit(STARTS_MAX, RUNNING_MAX)

    def definition(self, id_: str) -> bytes:
        """Return the encoded Task of an unfinished task, even one that the current write group has created."""
        return self._rows.peek_large(TASKS + id_.encode())

    def empty_journal(self, id_: str) -> TaskJournalResponse | None:
        """Return the journal of a workflow run if it has no entries yet. It includes the current write group."""
        head = self.lifecycle.journals.head(id_)
        if head is None or head.last:
            return None
        now = max(self._entry_time, self._store.last_entry_time)
        offset = time_offset(self._rows)
        return TaskJournalResponse(serial=head.serial, now_ms=now // MILLISECOND, offset_ms=offset // MILLISECOND)

    @property
    def changed_bytes(self) -> int:
        return self._rows.size_bytes

    def flush(self) -> dict[bytes, bytes | None]:
        """Return the rows that the write group has changed, without the prefix `schema.TASK`."""
        if not (self._rows.changes or self.ledger.is_changed):
            return {}
        self.ledger.flush()
        return self._rows.changes

    def announce(self) -> None:
        """Report the write group's assignments to `on_assigned`, at most once. `committed` also calls this."""
        if self.ledger.assigned and not self._is_announced:
            self._is_announced = True
            # Leave out tasks that finished within this write group, since they may be deleted already.
            self.ledger.assigned = [one for one in self.ledger.assigned if one.number in self.ledger.held]
            for notify in self.on_assigned:
                notify(self.ledger.assigned)

    def when_committed(self, callback: Callable[[], None]) -> None:
        """Call `callback`, which must not raise, as soon as the store has all changes of the ledger in memory."""
        if self._rows.changes:
            self._after_commit.append(callback)
        else:
            callback()

    def committed(self) -> None:
        """Notify the listeners. Call this once the write group is in the store."""
        if self.mark:
            mark = self.mark
            self.mark = 0
            for marked in self.on_mark:
                marked(mark)
        while self._after_commit:
            self._after_commit.pop()()
        if not self._rows.changes:
            return
        if (end := self.timers_from) > TIMERS:  # only on the leader
            earlier = [row for row, value in self._rows.changes.items() if value and TIMERS < row < end]
            self.timers_from = min(earlier, default=end)
        self._rows.committed()
        self._count()
        self.announce()
        self._is_announced, assigned = False, self.ledger.assigned
        events = TaskEvents(assigned, self.lifecycle.cancelled, self.lifecycle.ended, self.ledger.flushed_queues)
        self.ledger.flushed_queues = set()
        self.ledger.assigned = []
        self.lifecycle.cancelled = []
        self.lifecycle.ended = []
        for notify in self.on_events:
            notify(events)

    async def apply(self, group: WriteGroup, request: Request, answer: bool) -> AppliedResult | KvError:  # noqa: PLR0912
        """Apply a request. If this raises KvError, nothing has changed.

        `answer` is True if the client waits for the response on this member.
        """
        tasks = self.lifecycle
        command = request.task
        now = group.entry_time
        who = Identity(request.user, request.auth_revision)
        if request.HasField("ack"):
            return attempts.acknowledge(tasks, group, request.ack.attempts, who)
        if request.HasField("time"):
            return timers.change_time(tasks, group, request.time)
        kind = command.WhichOneof("command")
        if kind not in ("due", "mark", "feed", "checked", "index", "prune"):
            if tasks.has_index and group.auth.table.refuse_stale(who) is None:
                resolve(self._rows, group.auth.table, who.user, command)
            self.check(group, command, who)
        body: bytes | KvError | None = None
        if kind == "submit":
            body = await submission.submit(tasks, group, command.submit, answer, who.user)
        elif kind == "complete" and command.complete.HasField("checkpoint"):
            body = await appends.apply_append(tasks, group, command.complete, answer)
        elif kind == "complete":
            body = await attempts.complete(tasks, group, command.complete, answer)
        elif kind == "work":
            if tasks.has_delivery:
                check_consumer(self.ledger, group, command.work)
            await attempts.work(tasks, group, command.work, who)
        elif kind == "set_subscription":
            body = await set_subscription(tasks, group, command.set_subscription)
        elif kind == "delete_subscription":
            await delete_subscription(tasks, group, command.delete_subscription.name)
        elif kind == "due":
            timers.fire(tasks, group, command.due)
        elif kind == "mark":
            self.mark = command.mark.id
        elif kind == "cancel":
            body = TaskCancelResponse(state=submission.cancel(tasks, command.cancel, now, who.user)).SerializeToString()
        elif kind == "retry":
            body = submission.retry(tasks, command.retry, now, who.user)
        elif kind == "set_schedule":
            body = _set_schedule(tasks, command.set_schedule)
        elif kind in _STEPS:
            body = _STEPS[kind](tasks, getattr(command, kind), now)
        else:
            raise UnknownRequest("unknown task command: upgrade this member")
        tasks.match(now)
        return body if isinstance(body, KvError) else AppliedResult(group.latest_revision, body or b"")

    def check(self, group: WriteGroup, command: TaskCommand, who: Identity) -> None:
        """Check the permissions and the limits for a client's command. Raises KvError."""
        table = group.auth.table
        if table.enabled:
            refused = (refuse_isolated if self.lifecycle.has_isolation else refuse)(
                table, command, who, self._rows, self.ledger
            )
            if refused is not None:
                raise refused.fresh()
        if self.lifecycle.has_index:
            check_room(command, self._rows, self.ledger, group.quotas, who.user if table.enabled else "")
        elif self.lifecycle.has_isolation:
            check_room(command, self._rows, self.ledger)
        if group.quotas is None:
            return
        if command.HasField("set_schedule"):
            quotas.check_schedule(self.lifecycle, group, command.set_schedule.schedule)
        level7_quotas.check_command(self.lifecycle, group, command)
        if self.lifecycle.has_index:
            subscription_quotas.check_command(self.ledger, group.quotas, command)


def _set_queue(tasks: Lifecycle, wanted: TaskSetQueueRequest, now: int) -> None:
    row = tasks.ledger.touch(wanted.name)
    if wanted.HasField("paused"):
        row.paused = wanted.paused
    if wanted.HasField("concurrency"):
        row.concurrency = wanted.concurrency
    if wanted.HasField("rate"):
        row.rate = wanted.rate
        row.next = now


def _set_schedule(tasks: Lifecycle, wanted: TaskSetScheduleRequest) -> bytes:
    if wanted.if_timer and tasks.has_transactions:
        tasks.schedules.check_unchanged(wanted.schedule.name, wanted.if_timer)
    if wanted.owner and tasks.has_transactions:
        before = tasks.schedules.get_own(wanted.schedule.name, wanted.owner)
        wanted.schedule.owner = wanted.owner
        wanted.schedule.paused |= before is not None and before.paused
    response = TaskSetScheduleResponse()
    if tasks.has_index and not (wanted.owner or wanted.if_timer) and (old := tasks.schedules.get(wanted.schedule.name)):
        response.resumed, response.declared_by = old.paused and not wanted.schedule.paused, old.owner
        if old.task.queue != wanted.schedule.task.queue:
            response.moved_from = old.task.queue
    tasks.note_if_empty()
    tasks.schedules.set(wanted.schedule)
    return response.SerializeToString()


def _delete_schedule(tasks: Lifecycle, wanted: TaskDeleteScheduleRequest, _now: int) -> None:
    if wanted.owner and tasks.has_transactions:
        tasks.schedules.get_own(wanted.name, wanted.owner)
    tasks.schedules.delete(wanted.name)


# Handlers of the commands that are quick enough to be synchronous. Their last argument is the entry's time.
_STEPS: Final[dict[str, Callable[[Lifecycle, Any, int], bytes | None]]] = {
    "fail": attempts.fail,
    "index": indexing.index_more,
    "prune": deletion.prune,
    "feed": dispatch.dispatch,
    "checked": gaps.apply_checks,
    "set_queue": _set_queue,
    "delete_schedule": _delete_schedule,
    "add_dead_letter": add_dead_letter,
}

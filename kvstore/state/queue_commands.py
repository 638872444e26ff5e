"""Tasks: the entry point of apply for task queues. It checks each command, routes it, and reports the outcome.

The commands themselves are in tasks/commands/ and, for subscriptions, in topics/. The checks are in tasks/admission/.

The error texts that these modules store with a task are replicated state. They cannot be reworded, because members of
different versions must compute the same hashes.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

from kvstore.auth.table import Identity
from kvstore.errors import KvError
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_ISOLATION, LEVEL_TASK_INDEX, LEVEL_TRANSACTIONS
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import (
    Delivery,
    TaskCancelResponse,
    TaskCommand,
    TaskDeleteScheduleRequest,
    TaskJournalResponse,
    TaskSchedule,
    TaskSetQueueRequest,
    TaskSetScheduleRequest,
    TaskSetScheduleResponse,
)
from kvstore.state.cluster_time import time_offset
from kvstore.state.command import UnknownRequest
from kvstore.state.tasks.admission import level7_quotas, quotas
from kvstore.state.tasks.admission.ids import resolve_names
from kvstore.state.tasks.admission.limits import check_room
from kvstore.state.tasks.admission.permissions import refuse_command, refuse_command_basic
from kvstore.state.tasks.commands import (
    appends,
    attempts,
    cancellation,
    deletion,
    indexing,
    retries,
    submission,
    timers,
)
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

# Members propose these commands themselves, so no permissions or limits apply.
_MEMBER_COMMANDS: Final = ("due", "mark", "feed", "checked", "index", "prune")


class TaskEvents(NamedTuple):
    """The task changes of a write group. Services use them to notify workers and waiting clients."""

    assigned: list[Delivery]
    cancelled: list[tuple[int, int]]  # (worker, token) of attempts that are no longer wanted
    ended: list[str]  # the ids of the tasks that have finished
    queues: set[str]  # the queues that have changed


@final
class Tasks:
    """The state of all task queues. Only apply changes it; other code may listen to events and read the ledger."""

    def __init__(self, store: MvccStore) -> None:
        self._rows = TaskRows(store)
        self.lifecycle = Lifecycle(self._rows)
        self.ledger = self.lifecycle.ledger
        store.quotas.subscriptions = lambda: self.ledger.subscriptions
        self.on_events: list[Callable[[TaskEvents], None]] = []  # called after each commit; must not raise
        self.on_assigned: list[Callable[[list[Delivery]], None]] = []  # called by `announce`; must not raise
        self._is_announced = False  # whether `announce` has reported the current write group
        self._entry_time = 0
        # The id of a pending `mark` command, or 0. At a mark, all members hash their tasks for the corruption check.
        self.mark = 0
        self.on_mark: list[Callable[[int], None]] = []  # called with that id right after the commit; must not raise
        # No stored timer sorts before this row key. The leader advances it, so that its scans skip deleted timers.
        self.timers_from = TIMERS
        self._store = store
        self._after_commit: list[Callable[[], None]] = []
        self._publish_task_bytes()
        store.on_swap.append(self._reload)

    def _reload(self) -> None:
        self._rows.reload()
        self.ledger.load()
        self.timers_from = TIMERS
        self._publish_task_bytes()

    def _publish_task_bytes(self) -> None:
        self._store.task_bytes = self.ledger.totals.bytes

    def begin_entry(self, group: WriteGroup) -> None:
        """Record the time of the next log entry, and enable the rules of that entry's feature level."""
        self._entry_time = group.entry_time
        self.lifecycle.level = group.feature_level
        if self.lifecycle.level >= LEVEL_ISOLATION:
            self.ledger.set_limits(STARTS_MAX, RUNNING_MAX)

    def definition(self, id_: str) -> bytes:
        """Return the encoded Task of an unfinished task, even one that the current write group has created."""
        return self._rows.peek_large(TASKS + id_.encode())

    def empty_journal(self, id_: str) -> TaskJournalResponse | None:
        """Return a workflow run's journal if it has no entries, counting those of the current write group."""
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
            running = self.ledger.running
            self.ledger.assigned = [delivery for delivery in self.ledger.assigned if delivery.number in running]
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
            for on_mark in self.on_mark:
                on_mark(mark)
        while self._after_commit:
            callback = self._after_commit.pop()
            callback()
        if not self._rows.changes:
            return

        scan_start = self.timers_from
        has_leader_scanned = scan_start > TIMERS
        if has_leader_scanned:
            # A new timer may sort before the start of the leader's scans, which must then move back.
            earlier_timers = [row for row, value in self._rows.changes.items() if value and TIMERS < row < scan_start]
            self.timers_from = min(earlier_timers, default=scan_start)
        self._rows.committed()
        self._publish_task_bytes()
        self.announce()
        self._is_announced = False

        assigned = self.ledger.assigned
        events = TaskEvents(
            assigned, self.lifecycle.attempts_to_stop, self.lifecycle.finished_ids, self.ledger.flushed_queues
        )
        self.ledger.flushed_queues = set()
        self.ledger.assigned = []
        self.lifecycle.attempts_to_stop = []
        self.lifecycle.finished_ids = []
        for notify in self.on_events:
            notify(events)

    async def apply(self, group: WriteGroup, request: Request, responds: bool) -> AppliedResult | KvError:  # noqa: PLR0912
        """Apply a request. If this raises KvError, nothing has changed.

        `responds` is True if the client waits for the response on this member.
        """
        lifecycle = self.lifecycle
        command = request.task
        now = group.entry_time
        who = Identity(request.user, request.auth_revision)
        if request.HasField("ack"):
            return attempts.acknowledge(lifecycle, group, request.ack.attempts, who)
        if request.HasField("time"):
            return timers.change_time(lifecycle, group, request.time)

        kind = command.WhichOneof("command")
        if kind not in _MEMBER_COMMANDS:
            if lifecycle.level >= LEVEL_TASK_INDEX and group.auth.table.refuse_stale(who) is None:
                # Replace the id or name in the command by the stored one. `admit` refuses a stale identity.
                resolve_names(self._rows, group.auth.table, who.user, command)
            self.admit(group, command, who)

        body: bytes | KvError | None = None
        if kind == "submit":
            body = await submission.submit(lifecycle, group, command.submit, responds, who.user)
        elif kind == "complete" and command.complete.HasField("checkpoint"):
            body = await appends.apply_append(lifecycle, group, command.complete, responds)
        elif kind == "complete":
            body = await attempts.complete(lifecycle, group, command.complete, responds)
        elif kind == "work":
            if lifecycle.level >= LEVEL_DELIVERY:
                check_consumer(self.ledger, group, command.work)
            await attempts.work(lifecycle, group, command.work, who)
        elif kind == "set_subscription":
            body = await set_subscription(lifecycle, group, command.set_subscription)
        elif kind == "delete_subscription":
            await delete_subscription(lifecycle, group, command.delete_subscription.name)
        elif kind == "due":
            timers.fire(lifecycle, group, command.due)
        elif kind == "mark":
            self.mark = command.mark.id
        elif kind == "cancel":
            state = cancellation.cancel(lifecycle, command.cancel, now, who.user)
            body = TaskCancelResponse(state=state).SerializeToString()
        elif kind == "retry":
            body = retries.retry(lifecycle, command.retry, now, who.user)
        elif kind == "set_schedule":
            body = _set_schedule(lifecycle, command.set_schedule)
        elif kind in _SYNC_HANDLERS:
            body = _SYNC_HANDLERS[kind](lifecycle, getattr(command, kind), now)
        else:
            raise UnknownRequest("unknown task command: upgrade this member")

        lifecycle.assign_waiting(now)
        if isinstance(body, KvError):
            return body
        return AppliedResult(group.latest_revision, body or b"")

    def admit(self, group: WriteGroup, command: TaskCommand, who: Identity) -> None:
        """Raise KvError unless permissions and limits allow a client's command.

        If the command reports a failure in a queue that is over its quota, its error text may be shortened in place.
        """
        table = group.auth.table
        if table.enabled:
            rule = refuse_command if self.lifecycle.level >= LEVEL_ISOLATION else refuse_command_basic
            refused = rule(table, who, command, self._rows, self.ledger)
            if refused is not None:
                raise refused.fresh()

        if self.lifecycle.level >= LEVEL_TASK_INDEX:
            user = who.user if table.enabled else ""
            check_room(command, self._rows, self.ledger, group.quotas, user)
        elif self.lifecycle.level >= LEVEL_ISOLATION:
            check_room(command, self._rows, self.ledger)

        if group.quotas is None:
            return
        if command.HasField("set_schedule"):
            quotas.check_schedule(self.lifecycle, group, command.set_schedule.schedule)
        level7_quotas.enforce(self.lifecycle, group, command)
        if self.lifecycle.level >= LEVEL_TASK_INDEX:
            subscription_quotas.enforce(self.ledger, group.quotas, command)


def _set_queue(lifecycle: Lifecycle, request: TaskSetQueueRequest, now: int) -> None:
    row = lifecycle.ledger.edit_queue(request.name)
    if request.HasField("paused"):
        row.paused = request.paused
    if request.HasField("concurrency"):
        row.concurrency = request.concurrency
    if request.HasField("rate"):
        row.rate = request.rate
        row.next = now  # the next task may start at once


def _set_schedule(lifecycle: Lifecycle, request: TaskSetScheduleRequest) -> bytes:
    """Create or replace a schedule. Returns the encoded response. Raises KvError.

    `request.owner` names the app that declares the schedule, which may replace only its own. `request.if_timer` makes
    the request conditional: a schedule's timer number changes with every write, and so serves as its version.
    """
    schedule = request.schedule
    if request.if_timer and lifecycle.level >= LEVEL_TRANSACTIONS:
        lifecycle.schedules.check_unchanged(schedule.name, request.if_timer)
    if request.owner and lifecycle.level >= LEVEL_TRANSACTIONS:
        declared = lifecycle.schedules.get_own(schedule.name, request.owner)
        schedule.owner = request.owner
        if declared is not None and declared.paused:
            schedule.paused = True  # an app that restarts does not undo an operator's pause

    response = TaskSetScheduleResponse()
    is_unconditional = not request.owner and not request.if_timer
    if lifecycle.level >= LEVEL_TASK_INDEX and is_unconditional:
        response = _describe_replacement(lifecycle.schedules.get(schedule.name), schedule)
    lifecycle.mark_indexed_if_empty()
    lifecycle.schedules.set(schedule)
    return response.SerializeToString()


def _describe_replacement(old: TaskSchedule | None, new: TaskSchedule) -> TaskSetScheduleResponse:
    response = TaskSetScheduleResponse()
    if old is not None:
        response.resumed = old.paused and not new.paused
        response.declared_by = old.owner
        if old.task.queue != new.task.queue:
            response.moved_from = old.task.queue
    return response


def _delete_schedule(lifecycle: Lifecycle, request: TaskDeleteScheduleRequest, _now: int) -> None:
    if request.owner and lifecycle.level >= LEVEL_TRANSACTIONS:
        lifecycle.schedules.get_own(request.name, request.owner)  # raises unless the app owns the schedule
    lifecycle.schedules.delete(request.name)


# Handlers of the commands that are quick enough to be synchronous. Their last argument is the entry's time.
_SYNC_HANDLERS: Final[dict[str, Callable[[Lifecycle, Any, int], bytes | None]]] = {
    "fail": attempts.fail,
    "index": indexing.index_more,
    "prune": deletion.prune,
    "feed": dispatch.dispatch,
    "checked": gaps.apply_checks,
    "set_queue": _set_queue,
    "delete_schedule": _delete_schedule,
    "add_dead_letter": add_dead_letter,
}

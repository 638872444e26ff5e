"""Tasks: holds the state of all task queues, takes its changes through a commit, and reports them to listeners.

It implements the store's `Queues`, whose methods are described there. A request that concerns no task leaves this
class at once, without running any other code of the queues.

The *ledger* is the state in memory: queues, workers and running attempts. Until the commit, it is ahead of the store.

The work of one log entry on tasks is bounded:

- It starts at most 10,000 attempts. The others start with the following entries, each within 0.1 s.
- After a seek, it removes at most 1,000 messages. The group delivers nothing until later entries have removed the rest.
- Its timers copy or remove at most 16 MiB of payloads, results and journals. The other timers fire in the next entry.
- A timer or a checkpoint deletes at most 1,000 journal entries or 4 MiB. A new timer deletes the others, or the worker
  sends another checkpoint.
- The final task of a group that was accepted earlier may take the number of queues up to 20,000. Beyond that it is
  cancelled with that reason, and can be retried.
"""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common import levels
from kvstore.common.transactions import AnyTxn
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import (
    Delivery,
    TaskCommand,
    TaskJournalResponse,
)
from kvstore.queues.state import shortcuts
from kvstore.queues.state.fencing import fence
from kvstore.queues.state.routing import apply_task_request
from kvstore.queues.state.tasks.admission.permissions import refuse_command, refuse_controlling_worker
from kvstore.queues.state.tasks.cluster_time import time_offset
from kvstore.queues.state.tasks.commands import attempts, workers
from kvstore.queues.state.tasks.commands.txns import run_signals
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, TIMERS
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.queues import Queues
from kvstore.store.state.txn.txn import AppliedResult

# The next two limits apply from levels.ISOLATION on. Tasks over a limit wait for the leader's next proposal
# (queues/timers/timers.py).
STARTS_MAX: Final = 10_000  # maximum number of attempts started by one log entry
RUNNING_MAX: Final = 100_000  # maximum number of running attempts; every member keeps them in memory
# The task commands that select an existing task or schedule by its id or name.
_COMMANDS_BY_NAME: Final = ("cancel", "retry", "set_schedule", "delete_schedule")


class TaskEvents(NamedTuple):
    """The task changes of a write group. Services use them to notify workers and waiting clients."""

    assigned: list[Delivery]
    cancelled: list[tuple[int, int]]  # (worker, token) of attempts that are no longer wanted
    ended: list[str]  # the ids of the tasks that have finished
    queues: set[str]  # the queues that have changed


@final
class Tasks(Queues):
    """The state of all task queues. Only apply changes it; other code may listen to events and read the ledger."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._rows = TaskRows(store)
        self.lifecycle = Lifecycle(self._rows)
        self.ledger = self.lifecycle.ledger
        self._entry_time = 0  # of the newest log entry, which may not be committed yet

        self.on_events: list[Callable[[TaskEvents], None]] = []  # called after each commit; must not raise
        self.on_assigned: list[Callable[[list[Delivery]], None]] = []  # may run before the commit; must not raise
        self._is_announced = False  # whether `on_assigned` has received the current write group's assignments
        self._after_commit: list[Callable[[], None]] = []

        self.on_mark: list[Callable[[int], None]] = []  # gets `lifecycle.mark` right after its commit; must not raise

        # No stored timer sorts before this row key. The leader advances it, so that its scans skip deleted timers.
        self.timers_from = TIMERS

        store.quotas.subscriptions = lambda: self.ledger.subscriptions  # quotas exempt the progress of subscribers
        self._publish_task_bytes()
        store.on_swap.append(self._reload)  # runs when a snapshot has replaced the store's contents

    def _reload(self) -> None:
        self._rows.reload()
        self.ledger.load()
        self.timers_from = TIMERS
        self._publish_task_bytes()

    def _publish_task_bytes(self) -> None:
        self._store.task_bytes = self.ledger.totals.bytes

    # For the services

    def definition(self, id_: str) -> bytes:
        """Return the encoded Task of an unfinished task, even one that the current write group has created."""
        return self._rows.peek_large(TASKS + id_.encode())

    def empty_journal(self, id_: str) -> TaskJournalResponse | None:
        """Return a workflow run's journal if it has no entries, counting those of the current write group."""
        head = self.lifecycle.journals.head(id_)
        if head is None or head.last:  # `last` is the number of the newest entry, or 0
            return None
        now = max(self._entry_time, self._store.last_entry_time)  # the store is ahead after a restart or a snapshot
        offset = time_offset(self._rows)
        return TaskJournalResponse(serial=head.serial, now_ms=now // MILLISECOND, offset_ms=offset // MILLISECOND)

    def when_committed(self, callback: Callable[[], None]) -> None:
        """Call `callback`, which must not raise, now or after the pending commit, if there is one."""
        if self._rows.changes:
            self._after_commit.append(callback)
        else:
            callback()

    # Requests

    def begin_entry(self, group: WriteGroup) -> None:
        self._entry_time = group.entry_time
        self.lifecycle.level = self.ledger.level = group.feature_level
        if self.lifecycle.level >= levels.ISOLATION:
            self.ledger.starts_left = STARTS_MAX
            self.ledger.running_max = RUNNING_MAX

    def try_shortcut(self, group: WriteGroup, command: TaskCommand, who: Identity | None) -> AppliedResult | None:
        kind = command.WhichOneof("command")
        if kind == "submit":
            return shortcuts.try_submit(group, self.lifecycle, command, who)
        if kind == "complete":
            return shortcuts.try_complete(group, self.lifecycle, command, who)
        return None

    def apply(
        self, group: WriteGroup, request: Request, txn: AnyTxn | None, responds: bool
    ) -> Awaitable[AppliedResult | KvError]:
        if txn is None:
            return apply_task_request(self.lifecycle, group, request, responds)
        return run_signals(self.lifecycle, group, txn, responds)

    def is_exempt_from_nospace(self, group: WriteGroup, command: TaskCommand) -> bool:
        if command.HasField("add_dead_letter"):  # a subscriber must be able to get past a failing message
            return group.feature_level >= levels.TRANSACTIONS
        is_completion = group.feature_level >= levels.WRITES and command.HasField("complete")
        return is_completion and attempts.is_completed(self._rows, command.complete)

    def refuse_repeat(self, table: AuthTable, who: Identity, command: TaskCommand) -> KvError | None:
        # The responses to these commands hold no values, so the queue's permissions are not checked again. That check
        # could wrongly fail, because the id or name may belong to another team's task or schedule by now.
        if command.WhichOneof("command") in _COMMANDS_BY_NAME and self.lifecycle.level >= levels.TASK_INDEX:
            return table.refuse_stale(who)
        return refuse_command(table, who, command, self._rows, self.ledger)

    # Commits

    def must_commit(self, bytes_left: int) -> bool:
        return self._rows.size_bytes >= bytes_left or self.lifecycle.mark != 0

    def flush(self, group: WriteGroup) -> bool:
        ledger = self.ledger
        if self._rows.changes or ledger.dirty_queues or ledger.dirty_workers:
            ledger.flush()
            group.tasks = self._rows.changes
        group.has_subscriptions = bool(ledger.subscriptions)  # if so, the store needs a newer format
        return len(ledger.assigned) > 0

    def announce_assignments(self) -> None:
        """Report the write group's assignments to `on_assigned`, at most once. `committed` also calls this."""
        if self.ledger.assigned and not self._is_announced:
            self._is_announced = True
            # Leave out tasks that finished within this write group, since they may be deleted already.
            running = self.ledger.running  # by fencing token, which is a delivery's `number`
            self.ledger.assigned = [delivery for delivery in self.ledger.assigned if delivery.number in running]
            for notify in self.on_assigned:
                notify(self.ledger.assigned)

    def committed(self) -> None:
        if self.lifecycle.mark:
            self._report_mark()
        while self._after_commit:
            callback = self._after_commit.pop()
            callback()
        if not self._rows.changes:
            return

        has_leader_scanned = self.timers_from > TIMERS
        if has_leader_scanned:
            self._rewind_timer_scan()
        self._rows.committed()
        self._publish_task_bytes()
        self.announce_assignments()
        self._is_announced = False  # for the next write group

        # Hand the collected changes to the listeners, and begin new collections.
        ledger = self.ledger
        lifecycle = self.lifecycle
        events = TaskEvents(
            assigned=ledger.assigned,
            cancelled=lifecycle.attempts_to_stop,
            ended=lifecycle.finished_ids,
            queues=ledger.flushed_queues,
        )
        ledger.assigned = []
        lifecycle.attempts_to_stop = []
        lifecycle.finished_ids = []
        ledger.flushed_queues = set()
        for notify in self.on_events:
            notify(events)

    def _report_mark(self) -> None:
        mark = self.lifecycle.mark
        self.lifecycle.mark = 0
        for notify in self.on_mark:
            notify(mark)

    def _rewind_timer_scan(self) -> None:
        """Move `timers_from` back if a new timer sorts before it."""
        scan_start = self.timers_from
        earlier_timers = [row for row, value in self._rows.changes.items() if value and TIMERS < row < scan_start]
        self.timers_from = min(earlier_timers, default=scan_start)

    # Leases

    def is_worker(self, lease: int) -> bool:
        return lease in self.ledger.workers

    def refuse_lease(self, table: AuthTable, who: Identity, lease: int) -> KvError | None:
        return refuse_controlling_worker(table, who, lease, self.ledger)

    def lease_revoked(self, group: WriteGroup, lease: int) -> Awaitable[None]:
        return workers.end_lost_attempts(self.lifecycle, group, lease)

    # The cluster

    def level_requested(self) -> None:
        # Older versions left unused queues behind on some members. All members drop them at this same entry.
        self.ledger.remove_unused()

    def jump(self, group: WriteGroup, revision: int) -> Awaitable[None]:
        return fence(self.lifecycle, group, revision)

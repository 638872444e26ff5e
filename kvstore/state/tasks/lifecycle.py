"""The life cycle of a task: how it is created, retried after a failed attempt, finished and deleted.

    i ID                  -> Task
    e ID                  -> TaskEnd           the task has finished, and the ledger no longer has it
    x ID                                       the task has finished without success: it is dead-lettered or cancelled
    u QUEUE KEY           -> ID                the unfinished task that has this unique key
    R ID                  -> BYTES             the space reserved for the failure of a final task that is still waiting

The modules in commands/ implement their commands by calling the methods of `Lifecycle`.

Terms:

    delivery     the ledger's record of an unfinished task; `item` is the task's id, and `holder` its worker, or 0
    options      `delivery.task`, a copy of the few options that are needed without reading the task's definition
    listing      locates a task's rows in the index by which tasks are listed; empty if the task is not indexed
    final task   runs after the other tasks of its group; it has `waits_for`, and the others name it in `then`
    run          a task that executes a workflow; it has a journal, whose counters are in its head
    message      a task in the queue of a subscription
"""

from collections.abc import Callable, Sequence
from typing import Final, final

from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import backoff_ms, retries
from kvstore.mvcc.schema import (
    LEVEL_FINISHED_LIMIT,
    LEVEL_ISOLATION,
    LEVEL_RUN_STATUS,
    LEVEL_TASK_INDEX,
    LEVEL_TRANSACTIONS,
    LEVEL_WRITES,
    pack_u64,
    unpack_u64,
)
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    BLOCKED,
    CANCELLED,
    DELAYED,
    DONE,
    FAILED,
    Delivery,
    JournalEntry,
    JournalHead,
    Task,
    TaskDelivery,
    TaskEnd,
    TaskFailure,
    TaskParent,
    TaskState,
)
from kvstore.state import cluster_time
from kvstore.state.tasks.admission.limits import has_room_later
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.ledger.deliveries import NO_DELAY
from kvstore.state.tasks.ledger.index import (
    ABSENT,
    PRESENT,
    PRUNABLE,
    TASK_BYTES,
    is_run,
    listing_of,
    prunable_definition_bytes,
    write_rows,
)
from kvstore.state.tasks.options import failure_bytes, keep_ms
from kvstore.state.tasks.reads import (
    ENDS,
    TASKS,
    UNSUCCESSFUL,
    definition_bytes,
    queue_of,
    read_end,
    read_options,
    read_task,
    read_unsuccessful_end,
)
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables import finished
from kvstore.state.tasks.tables.aliases import count_alias
from kvstore.state.tasks.tables.consumer_groups import (
    KEEP_MESSAGE_MS,
    is_subscription,
)
from kvstore.state.tasks.tables.groups import Groups, is_in_group
from kvstore.state.tasks.tables.journals import RECORD_BYTES_MAX, Journals, journal_bytes
from kvstore.state.tasks.tables.schedules import Schedules
from kvstore.state.tasks.timer_rows import (
    DEADLINE,
    DELETE,
    GROUP_FAILED,
    JOURNAL,
    MILLISECOND,
    START_TIMEOUT,
    timer_row,
)

RESERVATIONS: Final = b"R"
_UNIQUE: Final = b"u"


@final
class Lifecycle:
    """The state that all task commands share, and the transitions of a task."""

    def __init__(self, rows: TaskRows) -> None:
        self.rows = rows
        self.ledger = Ledger(rows)
        self.groups = Groups(rows)
        self.journals = Journals(rows, self.ledger)
        self.schedules = Schedules(rows, self.ledger)
        # The feature level of the current log entry. Old entries must be replayed by the rules of their level.
        self.level = 0
        # Finished tasks that have an ordering key. `assign_waiting` enqueues the next task of each such key.
        self.finished_with_ordering_key: list[Delivery] = []
        # What workers and waiting clients are told once the current write group is committed.
        self.attempts_to_stop: list[tuple[int, int]] = []  # (worker, fencing token)
        self.finished_ids: list[str] = []

    def ask_worker_to_stop(self, attempt: Delivery) -> None:
        worker_id = attempt.holder
        fencing_token = attempt.number
        self.attempts_to_stop.append((worker_id, fencing_token))

    def isolates_queues(self, group: WriteGroup) -> bool:
        """Whether to isolate the task ids and workers of different queues, which may belong to different users."""
        return self.level >= LEVEL_ISOLATION and group.auth.table.enabled

    def mark_indexed_if_empty(self) -> None:
        """Mark a store without tasks as fully indexed and counted. Call this before adding a task or a schedule."""
        totals = self.ledger.totals
        if self.level >= LEVEL_TASK_INDEX and not totals.bytes:
            totals.is_indexed = True
            if self.level >= LEVEL_FINISHED_LIMIT:
                totals.counted_until = finished.ALL_COUNTED

    def assign_waiting(self, now: int) -> None:
        """Enqueue the successors of finished tasks with an ordering key, and assign waiting tasks to workers."""
        if self.finished_with_ordering_key:
            self._release_successors(now)
        self.ledger.assign_waiting(now)

    def _release_successors(self, now: int) -> None:
        # The list grows during the loop, because `finish` appends each cancelled successor to it.
        for delivery in self.finished_with_ordering_key:
            successor = self.ledger.pass_to_successor(delivery)
            if successor is None:
                continue
            if successor.task.is_cancelled:
                self.ledger.withdraw(successor)
                self.finish(successor, CANCELLED, now)
            else:
                self.ledger.enqueue(successor, now)
        self.finished_with_ordering_key.clear()

    # -- creating ------------------------------------------------------------------------------------

    def has_task(self, id_: str) -> bool:
        return self.rows.get(TASKS + id_.encode()) is not None

    def is_duplicate(self, task: Task) -> bool:
        """Whether the task's id is already taken, so that submitting the task does nothing."""
        return self.has_task(task.id) and not self.replaces_cancelled(task)

    def replaces_cancelled(self, task: Task) -> bool:
        """Whether the task would take over the id of a cancelled task. Tasks of groups are never replaced."""
        if self.level < LEVEL_TRANSACTIONS or is_in_group(task):
            return False
        if not self.has_task(task.id) or not self._is_cancelled(task.id):
            return False
        old = read_options(self.rows, task.id)
        return old.queue == task.queue and not is_in_group(old)

    def _is_cancelled(self, id_: str) -> bool:
        """Whether the task has been cancelled, even if its attempt is still running."""
        outcome = read_unsuccessful_end(self.rows, id_)
        if outcome is not None and outcome.state == CANCELLED:
            return True
        delivery = self.ledger.find(id_)
        return delivery is not None and delivery.task.is_cancelled

    def _create_once(self, task: Task, now: int) -> str:
        """Create a task unless its id is taken. A cancelled task that it may replace is deleted first."""
        if self.has_task(task.id):
            if not self.replaces_cancelled(task):
                return task.id
            running = self.ledger.find(task.id)
            if running is not None:
                self.finish(self.ledger.unassign(running.number), CANCELLED, now)
            outcome = read_end(self.rows, task.id)
            assert outcome is not None, f"the cancelled task {task.id} has no end"
            self.remove(read_task(self.rows, task.id), outcome, now)
        return self.create(task, now)

    def unique_key_owner(self, task: Task) -> bytes | None:
        """Return the id of the task that currently owns this task's unique key, if any."""
        return self.rows.get(unique_row(task.queue, task.unique_key)) if task.unique_key else None

    def new_among(self, tasks: Sequence[Task]) -> list[Task]:
        """Return the tasks that `create_all` would create: those whose id and unique key are free."""
        new = unknown_tasks(self.is_duplicate, tasks)
        return [task for task in new if not self.unique_key_owner(task)]

    def create_all(self, tasks: Sequence[Task], now: int) -> list[str]:
        """Create the tasks that do not exist. Returns an id for each task, as `create` does."""
        joining = [task for task in tasks if task.then and not self.has_task(task.id)]
        ids = [self._create_once(task, now) for task in tasks]
        if self.level >= LEVEL_ISOLATION:
            for task in joining:
                self.groups.bind(task.id, self.group_identity(task.then) or "")
        return ids

    def create(self, task: Task, now: int) -> str:
        """Create a task whose id is new. Returns that id, or the id of the existing task that owns its unique key."""
        id_ = task.id
        if task.unique_key:
            owner = self.unique_key_owner(task)
            if owner is not None:
                return owner.decode()
            self.rows.put(unique_row(task.queue, task.unique_key), id_.encode())

        totals = self.ledger.totals
        queue = task.queue
        is_indexed = self.level >= LEVEL_TASK_INDEX and not is_subscription(queue)
        if is_indexed:
            self.mark_indexed_if_empty()
            count_alias(self.rows, task, change=1, now=now)
            # The tasks of one entry share `now`, but need distinct times to be listed in their order.
            task.submitted = totals.submitted = max(now, totals.submitted + 1)
        definition = task.SerializeToString()
        self.rows.put_large(TASKS + id_.encode(), definition)
        totals.bytes += len(definition) + TASK_BYTES
        if is_indexed:
            self.ledger.usage.add(queue, len(definition) + TASK_BYTES)
        if task.is_workflow:
            self.journals.open(id_, queue if is_indexed else "")

        if task.waits_for:
            self.wait_for_group(task)
            # The serial tells this group from a later one whose final task has the same id.
            serial = f"\0{self.ledger.next_number()}" if self.level >= LEVEL_TRANSACTIONS else ""
            self.groups.open(task, serial)
        elif self.level >= LEVEL_TRANSACTIONS and task.HasField("failure"):  # the task is a failure handler
            if not self._cancel_if_no_room(task, now):
                self._enqueue_after_delay(task, now)
        else:
            self._enqueue_after_delay(task, now)
        if queue in self.ledger.queues:  # a group's final task is not enqueued yet, so its queue may not exist
            self.ledger.queues[queue].submitted += 1
        return id_

    def wait_for_group(self, task: Task) -> None:
        """Index a final task that waits for its group, and reserve the space that its failure would need."""
        listing = new_delivery(task).listing
        write_rows(self.rows, listing, task.queue, task.id, BLOCKED, PRESENT)
        if not listing or self.level < LEVEL_FINISHED_LIMIT:
            return
        reserved = failure_bytes(task)
        if reserved:
            self.rows.put(RESERVATIONS + task.id.encode(), pack_u64(reserved))
            self.ledger.totals.bytes += reserved

    def _stop_waiting_for_group(self, delivery: Delivery) -> None:
        write_rows(self.rows, delivery.listing, delivery.queue, delivery.item, BLOCKED, ABSENT)
        row = RESERVATIONS + delivery.item.encode()
        if (reserved := self.rows.get(row)) is not None:
            self.rows.put(row, None)
            self.ledger.totals.bytes -= unpack_u64(reserved)

    def _enqueue_after_delay(self, task: Task, now: int) -> None:
        """Enqueue a task, to start after its delay and not before its start time."""
        start = 0
        if task.start_time_ms:
            start = task.start_time_ms * MILLISECOND + cluster_time.time_offset(self.rows)
        self.enqueue_task(task, now, max(now + task.delay_ms * MILLISECOND, start))

    def enqueue_task(self, task: Task, now: int, start_at: int) -> None:
        """Enqueue a task that may start at `start_at`, and set the timers of its start timeout and deadline."""
        delivery = new_delivery(task)
        if not task.payload and delivery.listing:  # `read_options` may have left out a large payload
            delivery.listing = listing_of(task, definition_bytes(self.rows, task.id), task.submitted)
        if task.waits_for:
            self._stop_waiting_for_group(new_delivery(task))

        if task.start_timeout_ms:
            latest = max(now, start_at) + task.start_timeout_ms * MILLISECOND
            delivery.task.late = self.set_timer(latest, START_TIMEOUT, task.id)
        if task.deadline_ms and self.level >= LEVEL_TRANSACTIONS:
            deadline = max(now, start_at) + task.deadline_ms * MILLISECOND
            delivery.task.deadline = timer_row(deadline, self.set_timer(deadline, DEADLINE, task.id))
        if self.level >= LEVEL_FINISHED_LIMIT:
            reserved = failure_bytes(task)
            if reserved:
                delivery.task.reserved_bytes = reserved
                self.ledger.totals.bytes += reserved

        delivery.at = start_at
        self.enqueue_delivery(delivery, now)

    def enqueue_delivery(self, delivery: Delivery, now: int) -> None:
        """Pass a delivery to the ledger, behind the earlier tasks with its ordering key."""
        if delivery.order:
            self.ledger.enqueue_in_order(delivery, now)
        else:
            self.ledger.enqueue(delivery, now)

    def set_timer(self, time: int, kind: bytes, id_: str) -> int:
        """Store a timer, and return its number."""
        number = self.ledger.next_number()
        self.rows.put(timer_row(time, number), kind + id_.encode())
        return number

    # -- retrying and finishing ----------------------------------------------------------------------

    def retry_or_finish(
        self, delivery: Delivery, error: str, now: int, *, is_final: bool = False, delay_ms: int | None = None
    ) -> "TaskState.ValueType":
        """Schedule a retry of a failed attempt, or finish the task. Call `Ledger.unassign` for the attempt first."""
        task = read_options(self.rows, delivery.item)
        if delivery.task.is_cancelled:
            return self.finish(delivery, CANCELLED, now, error=error)
        self.ledger.queues[delivery.queue].failed += 1

        counted_attempts = delivery.attempt - delivery.excused
        if is_final or counted_attempts > retries(task):
            return self.finish(delivery, FAILED, now, error=error)
        self.set_error(delivery, error)
        if delay_ms is None:
            delay_ms = backoff_ms(task, counted_attempts)
        delivery.at = now + delay_ms * MILLISECOND
        self.ledger.enqueue(delivery, now)
        return DELAYED

    def set_error(self, delivery: Delivery, error: str) -> None:
        """Note the error of a task that will run again."""
        delivery.task.error = error
        if self.level >= LEVEL_WRITES:  # from this level on, error texts count towards the quota
            size = len(error.encode())
            self.ledger.totals.bytes += size - delivery.error_bytes
            if delivery.listing:
                self.ledger.usage.add(delivery.queue, size - delivery.error_bytes)
            delivery.error_bytes = size

    def finish(
        self,
        delivery: Delivery,
        state: "TaskState.ValueType",
        now: int,
        *,
        result: bytes = b"",
        error: str = "",
        unread_signals: int = 0,
    ) -> "TaskState.ValueType":
        """Finish a task that has left the ledger: store its outcome, and notify whatever depends on it."""
        # Reading a field of a protobuf is slow, and most tasks have no options.
        options = delivery.task
        has_options = delivery.HasField("task")
        id_ = delivery.item
        queue = delivery.queue
        is_message = is_subscription(queue)
        retention_ms = KEEP_MESSAGE_MS if is_message and state != FAILED else keep_ms(options, state)
        if delivery.order:
            self.finished_with_ordering_key.append(delivery)
        if has_options:
            self._free_reservations(queue, options)

        timer = self.set_timer(now + retention_ms * MILLISECOND, DELETE, id_)
        outcome = TaskEnd(
            state=state, token=delivery.number, attempt=delivery.attempt, worker=delivery.holder, time=now, timer=timer
        )
        if state != DONE and self.level >= LEVEL_RUN_STATUS:
            unread_signals = self._unread_signals(id_)
        if unread_signals:
            outcome.unread_signals = unread_signals
        if result or error or delivery.error_bytes:
            outcome.result = result
            outcome.error = error
            outcome.error_size = len(error.encode()) if self.level >= LEVEL_WRITES else 0
            self.ledger.totals.bytes += len(result) + outcome.error_size - delivery.error_bytes

        if self.level >= LEVEL_TASK_INDEX:
            self._set_listing(queue, id_, delivery, outcome)
            self.index_outcome(queue, id_, outcome, is_kept=has_options and bool(options.keep_ms))
        self.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())
        if state == FAILED:
            self.ledger.edit_queue(queue).dead += 1
        if state != DONE:
            self.rows.put(UNSUCCESSFUL + id_.encode(), b"")
        self.finished_ids.append(id_)

        if has_options:
            self._notify_dependents(id_, options, outcome)
        if state == FAILED and self.level >= LEVEL_TRANSACTIONS and not is_message:
            self._submit_handler(read_options(self.rows, id_), outcome)
        return state

    def _unread_signals(self, id_: str) -> int:
        journal = self.journals.head(id_)
        if journal is None:
            return 0
        return max(journal.signals - journal.received_signals, 0)

    def _notify_dependents(self, id_: str, options: TaskDelivery, outcome: TaskEnd) -> None:
        if options.HasField("parent"):
            self._notify_parent(id_, options.parent, outcome)
        if options.then and self._is_same_group(id_, options.then):
            self._update_group(id_, options.then, outcome.state, outcome.time)

    def _free_reservations(self, queue: str, options: TaskDelivery) -> None:
        """Release a finished task's unique key, its deadline timer, and the space reserved for its failure."""
        if options.unique_key:
            self.rows.put(unique_row(queue, options.unique_key), None)
        if options.deadline:
            self.rows.drop(options.deadline)
        self.ledger.totals.bytes -= options.reserved_bytes

    def _set_listing(self, queue: str, id_: str, delivery: Delivery, outcome: TaskEnd) -> None:
        """Pass a finished task's listing from its delivery to its outcome."""
        if listing := delivery.listing:
            was_enqueued = delivery.number != 0
            if not was_enqueued:  # a final task that was still waiting for its group
                self._stop_waiting_for_group(delivery)
            if delivery.holder or is_run(listing):
                outcome.started = delivery.started
            if delivery.error_bytes:
                self.ledger.usage.add(queue, -delivery.error_bytes)
            outcome.listing = listing
        elif outcome.state == FAILED and is_subscription(queue):
            outcome.listing = listing_of(read_options(self.rows, id_), size=0, submitted=outcome.time)

    def index_outcome(self, queue: str, id_: str, outcome: TaskEnd, *, is_kept: bool = True) -> None:
        """Add a finished task to the index, and its result to the usage. The caller stores `outcome`.

        is_kept: the task must not be pruned.
        """
        listing = outcome.listing
        if not listing:
            return
        state = outcome.state
        size = _outcome_bytes(queue, outcome)
        prunable = 0
        if state != FAILED and not is_kept:
            prunable = size + prunable_definition_bytes(listing)
            if is_run(listing):
                journal = self.journals.head(id_)
                if journal is not None:
                    prunable += journal_bytes(journal)
            if prunable < TASK_BYTES:
                # A completed task still takes TASK_BYTES after pruning, so a smaller gain is not worth losing its
                # result.
                # A cancelled task is deleted entirely, which frees those TASK_BYTES.
                prunable = 0 if state == DONE else TASK_BYTES
            outcome.prunable_bytes = prunable

        # The index lists prunable tasks under states of their own.
        index_state = state + PRUNABLE if prunable else int(state)
        write_rows(self.rows, listing, queue, id_, index_state, PRESENT)
        self.ledger.usage.add(queue, size, prunable)
        finished.count_task(self.rows, self.ledger, queue, id_, outcome, sign=1)

    def unindex_outcome(self, queue: str, id_: str, outcome: TaskEnd) -> None:
        if listing := outcome.listing:
            index_state = outcome.state + PRUNABLE if outcome.prunable_bytes else int(outcome.state)
            write_rows(self.rows, listing, queue, id_, index_state, ABSENT)
            self.ledger.usage.add(queue, -_outcome_bytes(queue, outcome), -outcome.prunable_bytes)
            finished.count_task(self.rows, self.ledger, queue, id_, outcome, sign=-1)

    # -- runs, failure handlers and groups -----------------------------------------------------------

    def append_and_wake(self, id_: str, journal: JournalHead, entry: JournalEntry, now: int) -> None:
        """Append an entry to the journal of a workflow run, and wake the run if it is suspended."""
        size_before = journal_bytes(journal)
        self.journals.append(id_, journal, entry, now)
        delivery = self.ledger.find(id_)
        if delivery is None:
            added_bytes = journal_bytes(journal) - size_before
            finished.count_journal_change(self.rows, self.ledger, journal.queue, id_, added_bytes)
        elif delivery.task.is_suspended:
            self.ledger.withdraw(delivery)
            delivery.at = NO_DELAY
            self.ledger.enqueue(delivery, now)

    def _notify_parent(self, id_: str, parent: TaskParent, outcome: TaskEnd) -> None:
        """Copy the outcome of a child to its parent's journal."""
        journal = self.journals.head(parent.id)
        if journal is None or journal.serial != parent.serial:  # the parent has been deleted
            return
        entry = JournalEntry(kind=JournalEntry.CHILD_END, key=parent.key, state=outcome.state, error=outcome.error)
        if not outcome.result or journal.record_bytes + len(outcome.result) <= RECORD_BYTES_MAX:
            entry.data = outcome.result
        else:
            entry.state = FAILED
            entry.error = "the parent's journal has no room for the result of its child"
        if outcome.state != DONE:
            child_head = self.journals.head(id_)
            if child_head is not None and child_head.has_compensated:
                journal.has_compensated = True  # resuming the parent may resume this child
        self.append_and_wake(parent.id, journal, entry, outcome.time)

    def _submit_handler(self, task: Task, outcome: TaskEnd) -> None:
        if task.HasField("on_failure"):
            handler = task.on_failure
            handler.id = f"{QUALIFIED_ID}failure/{outcome.timer}"  # clients cannot choose such an id, so it is free
            handler.failure.CopyFrom(
                TaskFailure(id=task.id, queue=task.queue, name=task.name, error=outcome.error, attempts=outcome.attempt)
            )
            self._create_once(handler, outcome.time)

    def group_tolerates_failure(self, id_: str, final_task_id: str) -> bool:
        """Whether the group's final task is still waiting, and may run even if the task `id_` fails."""
        if self.level < LEVEL_TRANSACTIONS or self.groups.pending_count(final_task_id) is None:
            return False
        return read_options(self.rows, final_task_id).allow_failures and self._is_same_group(id_, final_task_id)

    def group_identity(self, final_id: str) -> str | None:
        """Return a unique identity for the group whose final task is `final_id`, since task ids can be reused."""
        queue = queue_of(self.rows, final_id)
        return None if queue is None else queue + self.groups.serial(final_id)

    def _is_same_group(self, id_: str, final_task_id: str) -> bool:
        """Whether `final_task_id` still names the final task of this task's group, and not a newer task."""
        bound = self.groups.bound_group(id_)
        return bound is None or bound == self.group_identity(final_task_id)

    def _update_group(self, id_: str, final_task_id: str, state: "TaskState.ValueType", now: int) -> None:
        """Update the group whose final task is `final_task_id`, after its member task `id_` has finished."""
        if state != DONE and not self.group_tolerates_failure(id_, final_task_id):
            # Fail the group's final task through a timer. That task may itself belong to a group, so a direct call
            # could recurse without limit.
            self.set_timer(now, GROUP_FAILED, f"{final_task_id}\0{id_}")
        elif self.groups.count_down(final_task_id):
            self._begin_final_task(final_task_id, now)

    def _begin_final_task(self, id_: str, now: int) -> None:
        task = read_options(self.rows, id_)
        outcome = read_end(self.rows, id_)
        if outcome is not None:
            if outcome.state != FAILED:
                return
            # The final task had failed because a task of its group failed. That task has since been retried.
            self.delete_outcome(task, outcome)
        if not self._cancel_if_no_room(task, now):
            self._enqueue_after_delay(task, now)

    def fail_group(self, ids: str, now: int) -> None:
        """Fail a group's final task. `ids` has its id, a zero byte, and the id of the task that has failed."""
        final_task_id, _, id_ = ids.partition("\0")
        outcome = read_end(self.rows, id_)
        if outcome is None or outcome.state == DONE:
            return  # the task has been retried since the timer was set
        if self.groups.pending_count(final_task_id) is None or read_end(self.rows, final_task_id) is not None:
            return  # the final task no longer waits

        failed = read_options(self.rows, id_)
        final_task = read_options(self.rows, final_task_id)
        is_member = failed.then == final_task_id and self._is_same_group(id_, final_task_id)
        if self.level >= LEVEL_ISOLATION and not is_member:
            return  # another task has reused one of the two ids since the timer was set
        if not self._cancel_if_no_room(final_task, now):
            state = "was dead-lettered or cancelled" if self.level >= LEVEL_TASK_INDEX else "is dead"
            error = f"the task {id_} of its group {state}; retry that one, and this one follows"
            self.finish(new_delivery(final_task), FAILED, now, error=error)

    def _cancel_if_no_room(self, task: Task, now: int) -> bool:
        """Cancel a final task or failure handler whose queue would exceed the queue limit. Returns whether it did."""
        if self.level < LEVEL_ISOLATION or has_room_later(self.ledger, task.queue):
            return False
        self.finish(
            new_delivery(task), CANCELLED, now, error="there are too many queues; retry it when there are fewer"
        )
        return True

    # -- deleting ------------------------------------------------------------------------------------

    def delete_outcome(self, task: Task, outcome: TaskEnd) -> None:
        """Delete the outcome of a finished task, so that the task can be retried or removed."""
        self.rows.delete_large(ENDS + task.id.encode(), outcome.ByteSize())
        self.ledger.totals.bytes -= len(outcome.result) + outcome.error_size
        self.unindex_outcome(task.queue, task.id, outcome)
        if outcome.state == FAILED:
            self.ledger.edit_queue(task.queue).dead -= 1
        if outcome.state != DONE:
            self.rows.put(UNSUCCESSFUL + task.id.encode(), None)

    def remove(self, task: Task, outcome: TaskEnd, now: int) -> None:
        """Delete a finished task with all its rows."""
        self.delete_outcome(task, outcome)
        if task.waits_for:
            self.groups.remove(task.id)
        if task.then:
            self.groups.unbind(task.id)
        if task.is_workflow:
            serial = self.journals.close(task.id)
            if serial:
                self.set_timer(now, JOURNAL, str(serial))

        size = self.rows.delete_large(TASKS + task.id.encode(), task.ByteSize())
        self.ledger.totals.bytes -= size + TASK_BYTES
        is_indexed = task.submitted != 0
        if is_indexed:
            count_alias(self.rows, task, change=-1)
            self.ledger.usage.add(task.queue, -size - TASK_BYTES)

    def delete_journal(self, serial: str, now: int) -> None:
        """Delete the first entries of a closed journal, and set a timer for the rest."""
        if self.journals.delete_some(int(serial)):
            self.set_timer(now, JOURNAL, serial)

    def drop_journal(self, task: Task, now: int) -> None:
        """Begin to delete a run's journal now instead of by a timer, so that the space is freed at once."""
        if not task.is_workflow:
            return
        if (journal := self.journals.head(task.id)) is not None:
            finished.count_journal_change(self.rows, self.ledger, task.queue, task.id, -journal_bytes(journal))
        if serial := self.journals.close(task.id):
            self.delete_journal(str(serial), now)


def _outcome_bytes(queue: str, outcome: TaskEnd) -> int:
    """Return what finishing adds to the usage of a task's queue. A message counts only once it is dead-lettered."""
    size = len(outcome.result) + outcome.error_size
    return size + TASK_BYTES if is_subscription(queue) else size


def new_delivery(task: Task) -> Delivery:
    """Return the ledger's record of a task. Setting fields is slow, so the options that most tasks lack are skipped."""
    delivery = Delivery(queue=task.queue, item=task.id)
    if task.priority or task.run_timeout_ms or task.order:
        delivery.priority = task.priority
        delivery.hold_ms = task.run_timeout_ms
        delivery.order = task.order
    if task.heartbeat_timeout_ms or task.keep_ms or task.unique_key or task.then:
        options = TaskDelivery(
            heartbeat_ms=task.heartbeat_timeout_ms, keep_ms=task.keep_ms, unique_key=task.unique_key, then=task.then
        )
        delivery.task.CopyFrom(options)
    if task.HasField("parent"):
        delivery.task.parent.CopyFrom(task.parent)
    if submitted := task.submitted:
        delivery.listing = listing_of(task, task.ByteSize(), submitted)
    return delivery


def unknown_tasks(is_duplicate: Callable[[Task], bool], tasks: Sequence[Task]) -> list[Task]:
    """Return the tasks whose ids are new, except those that share a unique key with an earlier one of `tasks`."""
    first_ids = first_by_unique_key(tasks)
    unknown = []
    for task in tasks:
        if is_duplicate(task):
            continue
        first_id = first_ids.get((task.queue, task.unique_key), task.id)
        if first_id == task.id:
            unknown.append(task)
    return unknown


def first_by_unique_key(tasks: Sequence[Task]) -> dict[tuple[str, str], str]:
    """Return the id of the first task for each pair of a queue and a unique key."""
    # In reverse, so that the first task overwrites the later ones.
    return {(task.queue, task.unique_key): task.id for task in reversed(tasks) if task.unique_key}


def unique_row(queue: str, key: str) -> bytes:
    return _UNIQUE + queue.encode() + b"\0" + key.encode()

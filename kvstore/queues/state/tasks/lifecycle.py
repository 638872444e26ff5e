"""Creating and finishing tasks. Each may lead to the other, since a task that fails creates its failure handler.

    create --> enqueued --> running --> finish: completed, dead-lettered (FAILED) or cancelled
       |          ^                        |
       v          |                        +--> notifies its parent run and its group
    waiting for its group                  +--> creates its failure handler

The members of a *group* name its final task in `then`, and the final task has their count in `waits_for`. A Delivery is
the ledger's record of an unfinished task. The single steps are in transitions/.

Old log entries must be replayed by the rules of their time, so each newer rule tests the feature level, `self.level`.
"""

from collections.abc import Callable, Sequence
from typing import final

from kvstore.common import levels
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, FAILED, Delivery, Task, TaskDelivery, TaskEnd, TaskFailure, TaskState
from kvstore.queues.state.tasks.admission.limits import has_room_later
from kvstore.queues.state.tasks.ledger.ordering import pass_to_successor
from kvstore.queues.state.tasks.options import keep_ms
from kvstore.queues.state.tasks.reads import read_end, read_options, read_task
from kvstore.queues.state.tasks.tables.consumer_groups import KEEP_MESSAGE_MS, is_subscription
from kvstore.queues.state.tasks.tables.journals import has_successor, may_have_successor
from kvstore.queues.state.tasks.task_store import TaskStore, unique_row
from kvstore.queues.state.tasks.timer_rows import DELETE, MILLISECOND, SUCCESSOR
from kvstore.queues.state.tasks.transitions.creation import due_time, enqueue_task, new_delivery, store_definition
from kvstore.queues.state.tasks.transitions.group_members import (
    count_finished_member,
    group_identity,
    is_same_group,
    open_group,
)
from kvstore.queues.state.tasks.transitions.outcomes import store_outcome
from kvstore.queues.state.tasks.transitions.removal import delete_task, free_reservations
from kvstore.queues.state.tasks.transitions.runs import count_unread_signals, notify_parent
from kvstore.queues.state.tasks.transitions.successors import add_successor, give_up_key, pass_signals, take_successor
from kvstore.queues.state.tasks.transitions.unique_keys import enqueue_debounced


@final
class Lifecycle(TaskStore):
    """The operations on tasks. All attributes, such as `rows`, `ledger`, `groups` and `level`, are TaskStore's."""

    def create_all(self, tasks: Sequence[Task], now: int) -> list[str]:
        """Create the tasks that do not exist. Returns an id for each task, as `create` does."""
        # New members can be recognised only before they are created, but their group may exist only afterwards.
        new_members = [task for task in tasks if task.then and not self.has_task(task.id)]
        ids = [self._create_unless_duplicate(task, now) for task in tasks]
        if self.level >= levels.ISOLATION:
            for task in new_members:
                # This keeps the task from counting for a later group that reuses the final task's id.
                identity = group_identity(self, task.then) or ""  # "" matches no group
                self.groups.bind(task.id, identity)
        return ids

    def _create_unless_duplicate(self, task: Task, now: int) -> str:
        """Create a task unless its id is taken. A cancelled task that it may replace is deleted first."""
        if self.has_task(task.id):
            if not self.replaces_cancelled(task):
                return task.id
            is_compensating = not self.is_cancelled(task.id)  # only a workflow run can be
            if is_compensating or self.is_holding_key(task.id):
                return add_successor(self, task, now)
            self._delete_cancelled(task.id, now)
        return self.create(task, now)

    def _delete_cancelled(self, id_: str, now: int) -> None:
        running = self.ledger.find(id_)
        if running is not None:
            fencing_token = running.number
            self.finish(self.ledger.unassign(fencing_token), CANCELLED, now)
        outcome = read_end(self.rows, id_)
        assert outcome is not None, f"the cancelled task {id_} has no end"
        delete_task(self, read_task(self.rows, id_), outcome, now)

    def create(self, task: Task, now: int) -> str:
        """Create a task whose id is new. Returns that id, or the id of the existing task that owns its unique key."""
        id_ = task.id
        has_unique_key = task.unique_key != ""
        debounces = has_unique_key and self.debounces(task)
        if has_unique_key and not debounces:
            owner = self.unique_key_owner(task)
            if owner is not None:
                return owner.decode()
            self.rows.put(unique_row(task.queue, task.unique_key), id_.encode())

        queue = task.queue
        store_definition(self, task, queue, id_, now)
        if task.waits_for:
            open_group(self, task)
        elif debounces:
            replaced = enqueue_debounced(self, task, now)
            if replaced is not None:
                self.finish(replaced, CANCELLED, now, error=f"replaced by the task {id_}", is_replaced=True)
        elif self.level >= levels.TRANSACTIONS and task.HasField("failure"):  # the task is a failure handler
            self._enqueue_dependent(task, now)
        else:
            enqueue_task(self, task, now, due_time(self, task, now))
        if queue in self.ledger.queues:  # a group's final task is not enqueued yet, so its queue may not exist
            self.ledger.queues[queue].submitted += 1
        return id_

    def _enqueue_dependent(self, task: Task, now: int) -> None:
        """Enqueue a final task or a failure handler. It is too late to refuse it, so without room it is cancelled."""
        if self.has_room_for(task):
            enqueue_task(self, task, now, due_time(self, task, now))
        else:
            self.cancel_for_lack_of_room(task, now)

    def has_room_for(self, task: Task) -> bool:
        """Whether the limit on the number of queues lets a task use its queue. It is higher *later*, once accepted."""
        return self.level < levels.ISOLATION or has_room_later(self.ledger, task.queue)

    def cancel_for_lack_of_room(self, task: Task, now: int) -> None:
        error = "there are too many queues; retry it when there are fewer"
        self.finish(new_delivery(task), CANCELLED, now, error=error)

    def finish(
        self,
        delivery: Delivery,
        state: TaskState.ValueType,
        now: int,
        *,
        result: bytes = b"",
        error: str = "",
        unread_signals: int = 0,
        is_replaced: bool = False,
    ) -> TaskState.ValueType:
        """Finish a task that has left the ledger: store its outcome, and notify whatever depends on it.

        Returns `state`, for callers that end by reporting the task's new state.
        """
        # `delivery.task` holds the task's options. Most tasks have none, and `has_options` spares them slow reads.
        options = delivery.task
        has_options = delivery.HasField("task")
        id_ = delivery.task_id
        queue = delivery.queue
        is_message = is_subscription(queue)
        # A consumer group's message has a fixed retention, unless it becomes a dead letter.
        retention_ms = KEEP_MESSAGE_MS if is_message and state != FAILED else keep_ms(options, state)
        if delivery.order:  # its ordering key, for which the next task may be waiting
            self.finished_with_ordering_key.append(delivery)
        if delivery.counts_for_key:
            self.ledger.release_key(delivery)
        if has_options:
            free_reservations(self, queue, id_, options, now)

        timer = self.set_timer(now + retention_ms * MILLISECOND, DELETE, id_)
        outcome = TaskEnd(
            state=state, token=delivery.number, attempt=delivery.attempt, worker=delivery.holder, time=now, timer=timer
        )
        if is_replaced:
            outcome.is_replaced = True
        if state != DONE and self.level >= levels.RUN_STATUS:
            outcome.unread_signals = count_unread_signals(self, id_)
        elif unread_signals:  # the worker has reported them with the completion
            outcome.unread_signals = unread_signals
        if result or error or delivery.error_bytes:
            outcome.result = result
            outcome.error = error
            outcome.error_size = len(error.encode()) if self.level >= levels.WRITES else 0
            # The outcome replaces the error of the previous attempt, which was counted until now.
            self.ledger.totals.bytes += len(result) + outcome.error_size - delivery.error_bytes
        is_kept = has_options and options.keep_ms != 0 and not options.is_prunable
        store_outcome(self, queue, id_, delivery, outcome, is_kept=is_kept)

        if has_options:
            self._notify_dependents(id_, options, outcome)
        if state == FAILED and self.level >= levels.TRANSACTIONS and not is_message:
            self._submit_handler(read_options(self.rows, id_), outcome)
        if has_options and (options.was_asked_to_stop or options.is_cancelled) and has_successor(self.rows, id_):
            self.set_timer(now, SUCCESSOR, id_)
        return state

    def delete(self, task: Task, outcome: TaskEnd, now: int) -> None:
        """Delete a finished task, and create the successor that waits for its id, if any."""
        delete_task(self, task, outcome, now)
        successor = take_successor(self, task.id) if may_have_successor(task) else None
        if successor is None:
            return
        if give_up_key(self, successor):  # it takes the key again, so no heir gets it
            self.create(successor, now)
            pass_signals(self, task.id)
            return

        store_definition(self, successor, task.queue, task.id, now)
        pass_signals(self, task.id)
        replaced = new_delivery(successor)
        replaced.task.unique_key = ""
        self.finish(replaced, CANCELLED, now, error="replaced by a later task", is_replaced=True)

    def _notify_dependents(self, id_: str, options: TaskDelivery, outcome: TaskEnd) -> None:
        if options.HasField("parent"):
            notify_parent(self, id_, options.parent, outcome)
        if options.then and is_same_group(self, id_, options.then):
            final_task = count_finished_member(self, id_, options.then, outcome)
            if final_task is not None:
                self._enqueue_dependent(final_task, outcome.time)

    def _submit_handler(self, task: Task, outcome: TaskEnd) -> None:
        if task.HasField("on_failure"):
            handler = task.on_failure
            handler.id = f"{QUALIFIED_ID}failure/{outcome.timer}"  # clients cannot choose such an id, so it is free
            handler.failure.CopyFrom(
                TaskFailure(id=task.id, queue=task.queue, name=task.name, error=outcome.error, attempts=outcome.attempt)
            )
            self._create_unless_duplicate(handler, outcome.time)

    def assign_waiting(self, now: int) -> None:
        """Enqueue the successors of finished tasks with an ordering key, and assign waiting tasks to workers."""
        if self.finished_with_ordering_key:
            self._release_successors(now)
        self.ledger.assign_waiting(now)

    def _release_successors(self, now: int) -> None:
        # The list grows during the loop, because `finish` appends each cancelled successor to it.
        for delivery in self.finished_with_ordering_key:
            successor = pass_to_successor(self.ledger, delivery)
            if successor is None:
                continue
            if successor.task.is_cancelled:
                self.ledger.withdraw(successor)
                self.finish(successor, CANCELLED, now)
            else:
                self.ledger.enqueue(successor, now)
        self.finished_with_ordering_key.clear()


def unknown_tasks(is_duplicate: Callable[[Task], bool], tasks: Sequence[Task]) -> list[Task]:
    """Return the tasks whose ids are new, except those that are skipped for an earlier one's unique key."""
    first_ids = first_by_unique_key(tasks)
    unknown = []
    for task in tasks:
        if is_duplicate(task):
            continue
        first_id = first_ids.get((task.queue, task.unique_key), task.id)
        if first_id == task.id or task.debounce:
            unknown.append(task)
    return unknown


def first_by_unique_key(tasks: Sequence[Task]) -> dict[tuple[str, str], str]:
    """Return the id of the first task for each pair of a queue and a unique key."""
    # In reverse, so that the first task overwrites the later ones.
    return {(task.queue, task.unique_key): task.id for task in reversed(tasks) if task.unique_key}

"""Storing and deleting the outcome (TaskEnd) of a finished task, with its index rows and byte counts.

Bytes are counted for the whole cluster in `ledger.totals`. Those of an indexed task are also counted for its queue, in
`ledger.usage`. A task is indexed if it has a *listing*, which locates its rows in the index. Its *prunable* bytes are
those that the leader may free early when space is short.

Outcomes are stored under the prefix ENDS. A task in the state FAILED is a *dead letter*, and its queue counts those in
`dead`. TASK_BYTES is the fixed size of a task's rows, apart from what its client has provided.
"""

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import DONE, FAILED, Delivery, Task, TaskEnd
from kvstore.queues.state.tasks.ledger.deliveries import NO_WORKER
from kvstore.queues.state.tasks.ledger.index import (
    ABSENT,
    PRESENT,
    PRUNABLE,
    SPARED,
    TASK_BYTES,
    is_run,
    listing_of,
    prunable_definition_bytes,
    write_rows,
)
from kvstore.queues.state.tasks.reads import ENDS, UNSUCCESSFUL, read_options
from kvstore.queues.state.tasks.tables import finished
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.journals import journal_bytes
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.transitions.creation import stop_waiting_for_group


def store_outcome(store: TaskStore, queue: str, id_: str, delivery: Delivery, outcome: TaskEnd, is_kept: bool) -> None:
    """Store the outcome of a task that has just finished. `delivery` was the ledger's record of the task."""
    if store.level >= levels.TASK_INDEX:
        _take_over_from_delivery(store, queue, id_, delivery, outcome)
        index_outcome(store, queue, id_, outcome, is_kept=is_kept)
    store.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())

    state = outcome.state
    if state == FAILED:
        store.ledger.edit_queue(queue).dead += 1
    if state != DONE:
        store.rows.put(UNSUCCESSFUL + id_.encode(), b"")
    store.finished_ids.append(id_)


def rewrite_outcome(store: TaskStore, id_: str, outcome: TaskEnd) -> None:
    """Store an outcome whose fields have changed."""
    store.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())


def delete_outcome(store: TaskStore, task: Task, outcome: TaskEnd) -> None:
    """Delete the outcome of a finished task, so that the task can be retried or removed."""
    store.rows.delete_large(ENDS + task.id.encode(), outcome.ByteSize())
    store.ledger.totals.bytes -= len(outcome.result) + outcome.error_size  # `Lifecycle.finish` has added them
    unindex_outcome(store, task.queue, task.id, outcome)
    if outcome.state == FAILED:
        store.ledger.edit_queue(task.queue).dead -= 1
    if outcome.state != DONE:
        store.rows.put(UNSUCCESSFUL + task.id.encode(), None)


def _take_over_from_delivery(store: TaskStore, queue: str, id_: str, delivery: Delivery, outcome: TaskEnd) -> None:
    """Give the outcome its listing and start time, and release what the unfinished task held in the index and usage."""
    if listing := delivery.listing:
        was_enqueued = delivery.number != 0
        if not was_enqueued:  # a final task that was still waiting for its group
            stop_waiting_for_group(store, delivery)
        was_running = delivery.holder != NO_WORKER
        if was_running or is_run(listing):  # a workflow run keeps its start time between attempts
            outcome.started = delivery.started
        if delivery.error_bytes:
            store.ledger.usage.add(queue, -delivery.error_bytes)
        outcome.listing = listing
    elif outcome.state == FAILED and is_subscription(queue):  # a message is indexed only as a dead letter
        outcome.listing = listing_of(read_options(store.rows, id_), size=0, submitted=outcome.time)


def index_outcome(store: TaskStore, queue: str, id_: str, outcome: TaskEnd, *, is_kept: bool = True) -> None:
    """Add a finished task to the index, and its result to the usage.

    This sets `outcome.prunable_bytes`, so the caller must store the outcome afterwards.
    is_kept: the task must not be pruned.
    """
    listing = outcome.listing
    if not listing:
        return
    state = outcome.state
    size = _outcome_bytes(queue, outcome)
    prunable = 0
    may_be_pruned = state != FAILED and not is_kept
    if may_be_pruned:
        prunable = size + prunable_definition_bytes(listing)
        if is_run(listing):
            journal = store.journals.head(id_)
            if journal is not None:
                prunable += journal_bytes(journal)
        if prunable < TASK_BYTES:
            # Pruning leaves TASK_BYTES of a completed task, so a smaller gain is not worth losing its result.
            # A cancelled task is deleted entirely, which frees those TASK_BYTES.
            prunable = 0 if state == DONE else TASK_BYTES
        outcome.prunable_bytes = prunable

    write_rows(store.rows, listing, queue, id_, _index_state(outcome), PRESENT)
    store.ledger.usage.add(queue, size, prunable)
    finished.count_task(store.rows, store.ledger, queue, id_, outcome, sign=1)


def unindex_outcome(store: TaskStore, queue: str, id_: str, outcome: TaskEnd) -> None:
    """Undo `index_outcome`."""
    if listing := outcome.listing:
        write_rows(store.rows, listing, queue, id_, _index_state(outcome), ABSENT)
        store.ledger.usage.add(queue, -_outcome_bytes(queue, outcome), -outcome.prunable_bytes)
        finished.count_task(store.rows, store.ledger, queue, id_, outcome, sign=-1)


def _index_state(outcome: TaskEnd) -> int:
    """The index lists prunable tasks under states of their own, so that pruning reads no others."""
    if not outcome.prunable_bytes:
        return int(outcome.state)
    return outcome.state + (SPARED if outcome.is_spared else PRUNABLE)


def _outcome_bytes(queue: str, outcome: TaskEnd) -> int:
    """Return what finishing adds to the usage of a task's queue. A message counts only once it is dead-lettered."""
    size = len(outcome.result) + outcome.error_size
    return size + TASK_BYTES if is_subscription(queue) else size

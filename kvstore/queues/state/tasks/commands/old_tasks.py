"""Adds a task from before levels.TASK_INDEX to the index by which tasks are listed, and to its queue's usage.

The task gets what a newer task has from the start: a time of submission, and a *listing*, which locates its rows in
the index. The listing is kept in the task's outcome if it has finished, and otherwise in its Delivery.
"""

from kvstore.pb.tasks_pb2 import BLOCKED, DELAYED, FAILED, WAITING, Delivery, Task, TaskEnd
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, is_running
from kvstore.queues.state.tasks.ledger.index import PRESENT, TASK_BYTES, listing_of, write_rows
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS, read_end, read_options, read_task
from kvstore.queues.state.tasks.tables import aliases
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.transitions.outcomes import index_outcome, rewrite_outcome


def index_old_task(lifecycle: Lifecycle, id_: str, now: int) -> None:
    options = read_options(lifecycle.rows, id_)
    is_indexed = options.submitted != 0
    if is_indexed:
        return
    outcome = read_end(lifecycle.rows, id_)
    if is_subscription(options.queue):
        _index_message(lifecycle, options, outcome)
        return

    delivery = lifecycle.ledger.find(id_)
    task = read_task(lifecycle.rows, id_)
    aliases.add_task(lifecycle.rows, task, submitted_at=0)  # the true time is unknown
    _stamp_submission(lifecycle, task, _known_time(outcome, delivery) or now)
    size = task.ByteSize()
    lifecycle.ledger.usage.add(task.queue, size + TASK_BYTES)
    if task.is_workflow:
        lifecycle.journals.add_to_usage(id_, task.queue)

    listing = listing_of(task, size, task.submitted)
    if outcome is not None:
        _index_finished(lifecycle, task, outcome, listing)
    elif delivery is not None:
        _index_unfinished(lifecycle, delivery, listing)
    else:  # the final task of a group, which waits for the others
        write_rows(lifecycle.rows, listing, task.queue, id_, BLOCKED, PRESENT)


def _known_time(outcome: TaskEnd | None, delivery: Delivery | None) -> int:
    """Return a substitute for the time of submission, which older tasks lack, or 0 if there is none."""
    if outcome is not None:
        return outcome.time
    if delivery is not None:
        return delivery.since
    return 0


def _stamp_submission(lifecycle: Lifecycle, task: Task, time: int) -> None:
    old_size = task.ByteSize()
    task.submitted = time
    definition = task.SerializeToString()
    lifecycle.rows.put_large(TASKS + task.id.encode(), definition)
    lifecycle.ledger.totals.bytes += len(definition) - old_size


def _index_message(lifecycle: Lifecycle, message: Task, outcome: TaskEnd | None) -> None:
    """Index a subscription's message if it is a dead letter."""
    if outcome is None or outcome.state != FAILED:
        return
    if not outcome.listing:
        _index_finished(lifecycle, message, outcome, listing_of(message, size=0, submitted=outcome.time))


def _index_finished(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, listing: bytes) -> None:
    outcome.listing = listing
    if outcome.HasField("astray"):
        outcome.astray.listing = listing
    index_outcome(lifecycle, task.queue, task.id, outcome, is_kept=bool(task.keep_ms))
    rewrite_outcome(lifecycle, task.id, outcome)


def _index_unfinished(lifecycle: Lifecycle, delivery: Delivery, listing: bytes) -> None:
    delivery.listing = listing
    lifecycle.ledger.write(delivery)
    lifecycle.ledger.usage.add(delivery.queue, delivery.error_bytes)
    if not is_running(delivery):  # a running task has no rows in the index
        state = WAITING if delivery.at == NO_DELAY else DELAYED
        write_rows(lifecycle.rows, listing, delivery.queue, delivery.item, state, PRESENT)

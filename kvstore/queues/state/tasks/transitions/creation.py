"""Storing a new task, and passing it to the ledger, which assigns it to a worker.

The ledger's record of a task is a Delivery. It carries a copy of the few options that are needed without reading the
task's definition, and the task's listing, which locates its rows in the index of tasks. Only an indexed task has a
listing and a `submitted` time.

The *final task* of a group has `waits_for`, and the group's members name it in `then`. It is enqueued only after they
have finished. Until then it may have the row

    R ID -> BYTES     the space that is reserved for its failure
"""

from typing import Final

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import BLOCKED, Delivery, Task, TaskDelivery
from kvstore.queues.state.tasks import cluster_time
from kvstore.queues.state.tasks.ledger.index import ABSENT, PRESENT, TASK_BYTES, listing_of, write_rows
from kvstore.queues.state.tasks.ledger.ordering import enqueue_in_order
from kvstore.queues.state.tasks.options import failure_bytes
from kvstore.queues.state.tasks.reads import TASKS, definition_bytes
from kvstore.queues.state.tasks.tables import aliases
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.timer_rows import DEADLINE, MILLISECOND, START_TIMEOUT, timer_row
from kvstore.store.state.mvcc.schema import pack_u64, unpack_u64

RESERVATIONS: Final = b"R"


def store_definition(store: TaskStore, task: Task, queue: str, id_: str, now: int) -> None:
    """Store a new task and count its bytes. A workflow run also gets its journal.

    `queue` and `id_` are the task's own. The caller has them already, and protobuf fields are slow to read.
    """
    totals = store.ledger.totals
    is_indexed = store.level >= levels.TASK_INDEX and not is_subscription(queue)
    if is_indexed:
        store.mark_indexed_if_empty()
        aliases.add_task(store.rows, task, now)
        # The tasks of one entry share `now`, but need distinct times to be listed in their order.
        submitted = max(now, totals.submitted + 1)
        task.submitted = submitted
        totals.submitted = submitted

    definition = task.SerializeToString()
    store.rows.put_large(TASKS + id_.encode(), definition)
    size = len(definition) + TASK_BYTES
    totals.bytes += size
    if is_indexed:
        store.ledger.usage.add(queue, size)
    if task.is_workflow:
        charged_queue = queue if is_indexed else ""  # with "", the journal counts in no queue's usage
        store.journals.open(id_, charged_queue)


def new_delivery(task: Task) -> Delivery:
    """Return the ledger's record of a task. Setting fields is slow, so the options that most tasks lack are skipped."""
    delivery = Delivery(queue=task.queue, task_id=task.id)
    if task.priority or task.run_timeout_ms or task.order:
        delivery.priority = task.priority
        delivery.run_timeout_ms = task.run_timeout_ms
        delivery.order = task.order
    if task.heartbeat_timeout_ms or task.keep_ms or task.unique_key or task.then:
        options = TaskDelivery(
            heartbeat_ms=task.heartbeat_timeout_ms, keep_ms=task.keep_ms, unique_key=task.unique_key, then=task.then
        )
        options.is_prunable = task.is_prunable
        delivery.task.CopyFrom(options)
    if task.HasField("parent"):
        delivery.task.parent.CopyFrom(task.parent)
    if submitted := task.submitted:
        delivery.listing = listing_of(task, task.ByteSize(), submitted)
    return delivery


def due_time(store: TaskStore, task: Task, now: int) -> int:
    """Return when a new task may start: after its delay, and not before its start time."""
    start = 0
    if task.start_time_ms:
        start = task.start_time_ms * MILLISECOND + cluster_time.time_offset(store.rows)
    return max(now + task.delay_ms * MILLISECOND, start)


def enqueue_task(store: TaskStore, task: Task, now: int, start_at: int) -> None:
    delivery = timed_delivery(store, task, now, start_at)
    if delivery.order:  # the task has an ordering key
        enqueue_in_order(store.ledger, delivery, now)
    else:
        store.ledger.enqueue(delivery, now)


def timed_delivery(store: TaskStore, task: Task, now: int, start_at: int) -> Delivery:
    """Return the record of a task that may start at `start_at`. Sets the timers of its start timeout and deadline."""
    delivery = new_delivery(task)
    if not task.payload and delivery.listing:
        # A listing includes the task's size, but the caller may have read the task without its large payload.
        delivery.listing = listing_of(task, definition_bytes(store.rows, task.id), task.submitted)
    if task.waits_for:
        stop_waiting_for_group(store, new_delivery(task))

    if task.start_timeout_ms:
        latest_start = max(now, start_at) + task.start_timeout_ms * MILLISECOND
        start_timer = store.set_timer(latest_start, START_TIMEOUT, task.id)
        delivery.task.start_timer = start_timer
    if task.deadline_ms and store.level >= levels.TRANSACTIONS:
        deadline = max(now, start_at) + task.deadline_ms * MILLISECOND
        timer_number = store.set_timer(deadline, DEADLINE, task.id)
        delivery.task.deadline = timer_row(deadline, timer_number)
    # A failure cannot be refused for lack of space, so what it would store is counted in advance.
    if store.level >= levels.FINISHED_LIMIT:
        reserved = failure_bytes(task)
        if reserved:
            delivery.task.reserved_bytes = reserved
            store.ledger.totals.bytes += reserved

    if task.key and store.level >= levels.TASK_KEYS:
        delivery.key = task.key
    delivery.due_time = start_at
    return delivery


def wait_for_group(store: TaskStore, task: Task) -> None:
    """Index a final task that waits for its group, and reserve the space that its failure would need."""
    listing = new_delivery(task).listing
    write_rows(store.rows, listing, task.queue, task.id, BLOCKED, PRESENT)
    if not listing or store.level < levels.FINISHED_LIMIT:
        return
    reserved = failure_bytes(task)
    if reserved:
        store.rows.put(RESERVATIONS + task.id.encode(), pack_u64(reserved))
        store.ledger.totals.bytes += reserved


def stop_waiting_for_group(store: TaskStore, delivery: Delivery) -> None:
    """Undo `wait_for_group`."""
    write_rows(store.rows, delivery.listing, delivery.queue, delivery.task_id, BLOCKED, ABSENT)
    row = RESERVATIONS + delivery.task_id.encode()
    if (reserved := store.rows.get(row)) is not None:
        store.rows.put(row, None)
        store.ledger.totals.bytes -= unpack_u64(reserved)

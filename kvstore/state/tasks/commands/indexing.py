"""Brings the tasks of an upgraded cluster up to its feature level, in bounded steps that the leader proposes.

First, the tasks and schedules that are older than LEVEL_TASK_INDEX are added to the index and to the usage of their
queues. Then the finished tasks that are older than LEVEL_FINISHED_LIMIT are counted (finished.py).

Each phase scans two tables in the order of their row keys, which are a table's prefix and an id. Its cursor in the
ledger's totals (`indexed_until`, `counted_until`) is the row key at which the next step begins. A step ends after
STEP_ROWS rows, or once `rows.large_bytes`, a running total of the large values read and written, has grown by
STEP_BYTES_MAX.
"""

from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.schema import LEVEL_FINISHED_LIMIT, LEVEL_TASK_INDEX
from kvstore.pb.tasks_pb2 import (
    BLOCKED,
    DELAYED,
    FAILED,
    WAITING,
    Delivery,
    LedgerTotals,
    Task,
    TaskEnd,
    TaskSchedule,
    TasksIndex,
)
from kvstore.state.tasks.ledger.deliveries import NO_DELAY, is_running
from kvstore.state.tasks.ledger.index import PRESENT, TASK_BYTES, listing_of, write_rows
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import ENDS, TASKS, read_end, read_options, read_task
from kvstore.state.tasks.redirects import REDIRECTS, queue_in
from kvstore.state.tasks.tables import finished
from kvstore.state.tasks.tables.aliases import count_alias
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.schedules import SCHEDULES

STEP_ROWS: Final = 250
STEP_BYTES_MAX: Final = 8 << 20


def has_index(totals: LedgerTotals, level: int) -> bool:
    """Whether all tasks are in the index."""
    if level < LEVEL_TASK_INDEX:
        return False
    has_tasks = totals.bytes > 0
    return totals.is_indexed or not has_tasks


def needs_step(totals: LedgerTotals, level: int) -> bool:
    has_tasks = totals.bytes > 0
    if not has_tasks:
        return False
    if level >= LEVEL_FINISHED_LIMIT:
        return totals.counted_until != finished.ALL_COUNTED
    return level >= LEVEL_TASK_INDEX and not totals.is_indexed


def index_more(lifecycle: Lifecycle, _: TasksIndex, now: int) -> None:
    totals = lifecycle.ledger.totals
    if lifecycle.level >= LEVEL_TASK_INDEX and not totals.is_indexed:
        _index_rows(lifecycle, now)
    elif lifecycle.level >= LEVEL_FINISHED_LIMIT and totals.counted_until != finished.ALL_COUNTED:
        _count_finished(lifecycle)
        lifecycle.ledger.write_totals()


def _count_finished(lifecycle: Lifecycle) -> None:
    """Count the next page of redirects or, once all redirects are counted, the next page of finished tasks."""
    ledger = lifecycle.ledger
    bytes_limit = lifecycle.rows.large_bytes + STEP_BYTES_MAX
    table = ENDS if ledger.totals.counted_until >= ENDS else REDIRECTS
    page = lifecycle.rows.scan(max(ledger.totals.counted_until, table), schema.after(table), STEP_ROWS)
    for row_key, value in page:
        ledger.totals.counted_until = row_key + b"\0"
        if table == REDIRECTS:
            finished.count_row(ledger, row_key, queue_in(value), len(row_key + value))
        else:
            _count_task(lifecycle, row_key.removeprefix(table).decode())
        if lifecycle.rows.large_bytes >= bytes_limit:
            return
    if len(page) < STEP_ROWS:
        ledger.totals.counted_until = ENDS if table == REDIRECTS else finished.ALL_COUNTED


def _count_task(lifecycle: Lifecycle, id_: str) -> None:
    outcome = read_end(lifecycle.rows, id_)
    if outcome is not None and outcome.listing:
        queue = read_options(lifecycle.rows, id_).queue
        finished.count_task(lifecycle.rows, lifecycle.ledger, queue, id_, outcome, sign=1)


def _index_rows(lifecycle: Lifecycle, now: int) -> None:
    """Index the next page of tasks or, once all tasks are indexed, the next page of schedules."""
    totals = lifecycle.ledger.totals
    bytes_limit = lifecycle.rows.large_bytes + STEP_BYTES_MAX
    table = SCHEDULES if totals.indexed_until >= SCHEDULES else TASKS
    page = lifecycle.rows.scan(max(totals.indexed_until, table), schema.after(table), STEP_ROWS)
    for row_key, _value in page:
        if table == TASKS:
            _index_task(lifecycle, row_key.removeprefix(table).decode(), now)
        else:
            _count_schedule(lifecycle, row_key)
        totals.indexed_until = row_key + b"\0"
        if lifecycle.rows.large_bytes >= bytes_limit:
            break

    # A short page ends the scan. An empty one might never come, since new tasks may keep arriving.
    if len(page) < STEP_ROWS and lifecycle.rows.large_bytes < bytes_limit:
        is_last_table = table == SCHEDULES
        totals.is_indexed = is_last_table
        totals.indexed_until = SCHEDULES
    lifecycle.ledger.write_totals()


def _count_schedule(lifecycle: Lifecycle, row_key: bytes) -> None:
    encoded = lifecycle.rows.get_large(row_key) or b""
    queue = TaskSchedule.FromString(encoded).task.queue
    lifecycle.ledger.usage.add(queue, len(encoded))
    lifecycle.ledger.schedule_counts.add(queue, 1)


def _index_task(lifecycle: Lifecycle, id_: str, now: int) -> None:
    """Give an older task a submission time, add it to its queue's usage, and write its rows in the index."""
    options = read_options(lifecycle.rows, id_)
    is_indexed = options.submitted != 0  # only indexed tasks have a time of submission
    if is_indexed:
        return
    queue = options.queue
    if is_subscription(queue):
        _index_message(lifecycle, id_, options)
        return

    outcome = read_end(lifecycle.rows, id_)
    delivery = lifecycle.ledger.find(id_)
    task = read_task(lifecycle.rows, id_)
    old_size = task.ByteSize()
    count_alias(lifecycle.rows, task, change=1)
    task.submitted = _known_time(outcome, delivery) or now
    definition = task.SerializeToString()
    lifecycle.rows.put_large(TASKS + id_.encode(), definition)
    lifecycle.ledger.totals.bytes += len(definition) - old_size
    lifecycle.ledger.usage.add(queue, len(definition) + TASK_BYTES)

    # The listing is kept with the task's state, so that its index rows can be found without its definition.
    listing = listing_of(task, len(definition), task.submitted)
    if task.is_workflow:
        lifecycle.journals.add_to_usage(id_, queue)
    if outcome is not None:
        outcome.listing = listing
        lifecycle.index_outcome(queue, id_, outcome, is_kept=bool(task.keep_ms))
        lifecycle.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())
    elif delivery is not None:
        delivery.listing = listing
        lifecycle.ledger.write(delivery)
        lifecycle.ledger.usage.add(queue, delivery.error_bytes)
        if not is_running(delivery):  # a running task has no rows in the index
            state = WAITING if delivery.at == NO_DELAY else DELAYED
            write_rows(lifecycle.rows, listing, queue, id_, state, PRESENT)
    else:  # the final task of a group, which waits for the others
        write_rows(lifecycle.rows, listing, queue, id_, BLOCKED, PRESENT)


def _index_message(lifecycle: Lifecycle, id_: str, message: Task) -> None:
    """Index a subscription's message if it is a dead letter."""
    outcome = read_end(lifecycle.rows, id_)
    if outcome is None or outcome.state != FAILED:
        return
    if not outcome.listing:
        outcome.listing = listing_of(message, size=0, submitted=outcome.time)
        lifecycle.index_outcome(message.queue, id_, outcome)
        lifecycle.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())


def _known_time(outcome: TaskEnd | None, delivery: Delivery | None) -> int:
    """Return a substitute for the time of submission, which older tasks lack, or 0 if there is none."""
    if outcome is not None:
        return outcome.time
    if delivery is not None:
        return delivery.since
    return 0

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
    if level < schema.LEVEL_TASK_INDEX:
        return False
    return totals.is_indexed or not totals.bytes


def needs_step(totals: LedgerTotals, level: int) -> bool:
    if not totals.bytes:
        return False
    if level >= schema.LEVEL_FINISHED_LIMIT:
        return totals.counted_until != finished.ALL_COUNTED
    return level >= schema.LEVEL_TASK_INDEX and not totals.is_indexed


def index_more(tasks: Lifecycle, _: TasksIndex, now: int) -> None:
    totals = tasks.ledger.totals
    if tasks.has_index and not totals.is_indexed:
        _index_rows(tasks, now)
    elif tasks.has_finished_limit and totals.counted_until != finished.ALL_COUNTED:
        _count_finished(tasks)
        tasks.ledger.write_totals()


def _count_finished(tasks: Lifecycle) -> None:
    """Count the next redirects, or after those the next finished tasks."""
    ledger = tasks.ledger
    bytes_limit = tasks.rows.large_bytes + STEP_BYTES_MAX
    table = ENDS if ledger.totals.counted_until >= ENDS else REDIRECTS
    rows = tasks.rows.scan(max(ledger.totals.counted_until, table), schema.after(table), STEP_ROWS)
    for row, value in rows:
        ledger.totals.counted_until = row + b"\0"
        if table == REDIRECTS:
            finished.count_row(ledger, row, queue_in(value), len(row + value))
        else:
            _count_task(tasks, row.removeprefix(table).decode())
        if tasks.rows.large_bytes >= bytes_limit:
            return
    if len(rows) < STEP_ROWS:
        ledger.totals.counted_until = ENDS if table == REDIRECTS else finished.ALL_COUNTED


def _count_task(tasks: Lifecycle, id_: str) -> None:
    end = read_end(tasks.rows, id_)
    if end is not None and end.listing:
        finished.count_task(tasks.rows, tasks.ledger, read_options(tasks.rows, id_).queue, id_, end, sign=1)


def _index_rows(tasks: Lifecycle, now: int) -> None:
    """Index the next tasks, or after those the next schedules."""
    totals = tasks.ledger.totals
    bytes_limit = tasks.rows.large_bytes + STEP_BYTES_MAX
    table = SCHEDULES if totals.indexed_until >= SCHEDULES else TASKS
    rows = tasks.rows.scan(max(totals.indexed_until, table), schema.after(table), STEP_ROWS)
    for row, _value in rows:
        if table == TASKS:
            _index_task(tasks, row.removeprefix(table).decode(), now)
        else:
            _count_schedule(tasks, row)
        totals.indexed_until = row + b"\0"
        if tasks.rows.large_bytes >= bytes_limit:
            break

    # A short page ends the scan. An empty one might never come, since new tasks may keep arriving.
    if len(rows) < STEP_ROWS and tasks.rows.large_bytes < bytes_limit:
        totals.is_indexed = table == SCHEDULES
        totals.indexed_until = SCHEDULES
    tasks.ledger.write_totals()


def _count_schedule(tasks: Lifecycle, row: bytes) -> None:
    encoded = tasks.rows.get_large(row) or b""
    queue = TaskSchedule.FromString(encoded).task.queue
    tasks.ledger.usage.add(queue, len(encoded))
    tasks.ledger.schedule_counts.add(queue, 1)


def _index_task(tasks: Lifecycle, id_: str, now: int) -> None:
    """Give an older task a submission time, add it to its queue's usage, and write its rows in the index."""
    options = read_options(tasks.rows, id_)
    if options.submitted:
        return  # the task was indexed when it was created
    queue = options.queue
    if is_subscription(queue):
        _index_message(tasks, id_, options)
        return

    end = read_end(tasks.rows, id_)
    delivery = tasks.ledger.find(id_)
    task = read_task(tasks.rows, id_)
    old_size = task.ByteSize()
    count_alias(tasks.rows, task, change=1)
    task.submitted = _known_time(end, delivery) or now
    definition = task.SerializeToString()
    tasks.rows.put_large(TASKS + id_.encode(), definition)
    tasks.ledger.totals.bytes += len(definition) - old_size
    tasks.ledger.usage.add(queue, len(definition) + TASK_BYTES)

    # The listing is kept with the task's state, so that its index rows can be found without its definition.
    listing = listing_of(task, len(definition), task.submitted)
    if task.is_workflow:
        tasks.journals.count_in(id_, queue)
    if end is not None:
        end.listing = listing
        tasks.index_end(queue, id_, end, is_kept=bool(task.keep_ms))
        tasks.rows.put_large(ENDS + id_.encode(), end.SerializeToString())
    elif delivery is not None:
        delivery.listing = listing
        tasks.ledger.write(delivery)
        tasks.ledger.usage.add(queue, delivery.error_bytes)
        if not delivery.holder:  # a running task has no rows in the index
            write_rows(tasks.rows, listing, queue, id_, DELAYED if delivery.at else WAITING, PRESENT)
    else:  # the final task of a group, which waits for the others
        write_rows(tasks.rows, listing, queue, id_, BLOCKED, PRESENT)


def _index_message(tasks: Lifecycle, id_: str, message: Task) -> None:
    """Index a subscription's message if it is a dead letter."""
    end = read_end(tasks.rows, id_)
    if end is None or end.state != FAILED:
        return
    if not end.listing:
        end.listing = listing_of(message, size=0, submitted=end.time)
        tasks.index_end(message.queue, id_, end)
        tasks.rows.put_large(ENDS + id_.encode(), end.SerializeToString())


def _known_time(end: TaskEnd | None, delivery: Delivery | None) -> int:
    """Return a substitute for the time of submission, which older tasks lack, or 0 if there is none."""
    if end is not None:
        return end.time
    if delivery is not None:
        return delivery.since
    return 0

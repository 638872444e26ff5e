"""Adds the tasks and schedules that are older than LEVEL_TASK_INDEX to the index and to the usage of their queues.

The leader proposes one bounded step after another (server/tasks/indexing.py). Newer tasks are indexed from the start.
"""

from typing import Final

from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import BLOCKED, DELAYED, FAILED, WAITING, TaskSchedule, TasksIndex
from kvstore.state.tasks.aliases import count_alias
from kvstore.state.tasks.consumer_groups import is_subscription
from kvstore.state.tasks.index import TASK_BYTES, listing_of, write_rows
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import ENDS, TASKS, read_end, read_options, read_task
from kvstore.state.tasks.schedules import SCHEDULES

STEP_ROWS: Final = 250
STEP_BYTES_MAX: Final = 8 << 20


def index_more(tasks: Lifecycle, _: TasksIndex, now: int) -> None:
    totals, enough = tasks.ledger.totals, tasks.rows.large_bytes + STEP_BYTES_MAX
    if totals.is_indexed or not tasks.has_index:
        return
    kind = SCHEDULES if totals.indexed_until >= SCHEDULES else TASKS
    found = tasks.rows.scan(max(totals.indexed_until, kind), schema.after(kind), STEP_ROWS)
    for row, _value in found:
        if kind == TASKS:
            _index_task(tasks, row[1:].decode(), now)
        else:
            schedule = tasks.rows.get_large(row) or b""
            queue = TaskSchedule.FromString(schedule).task.queue
            tasks.ledger.usage.add(queue, len(schedule))
            tasks.ledger.schedule_counts.add(queue, 1)
        totals.indexed_until = row + b"\0"
        if tasks.rows.large_bytes >= enough:
            break
    if len(found) < STEP_ROWS and tasks.rows.large_bytes < enough:  # new tasks may keep arriving behind the last one
        totals.is_indexed, totals.indexed_until = kind == SCHEDULES, SCHEDULES
    tasks.ledger.write_totals()


def _index_task(tasks: Lifecycle, id_: str, now: int) -> None:
    options = read_options(tasks.rows, id_)
    if options.submitted:
        return
    queue, end, delivery = options.queue, read_end(tasks.rows, id_), tasks.ledger.find(id_)
    if is_subscription(queue):
        if end is not None and end.state == FAILED and not end.listing:
            end.listing = listing_of(options, 0, end.time)
            tasks.index_end(queue, id_, end)
            tasks.rows.put_large(ENDS + id_.encode(), end.SerializeToString())
        return
    task = read_task(tasks.rows, id_)
    size = task.ByteSize()
    count_alias(tasks.rows, task, 1)
    task.submitted = (end.time if end is not None else delivery.since if delivery is not None else 0) or now
    definition = task.SerializeToString()
    tasks.rows.put_large(TASKS + id_.encode(), definition)
    tasks.ledger.totals.bytes += len(definition) - size
    tasks.ledger.usage.add(queue, len(definition) + TASK_BYTES)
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
        if not delivery.holder:
            write_rows(tasks.rows, listing, queue, id_, DELAYED if delivery.at else WAITING, b"")
    else:
        write_rows(tasks.rows, listing, queue, id_, BLOCKED, b"")

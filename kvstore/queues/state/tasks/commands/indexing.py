"""Brings the tasks of an upgraded cluster up to its feature level, in bounded steps that the leader proposes.

    phase      for                    scans                    cursor in the ledger's totals
    indexing   levels.TASK_INDEX       TASKS, then SCHEDULES    `indexed_until`
    counting   levels.FINISHED_LIMIT   REDIRECTS, then ENDS     `counted_until`

Indexing adds to the index of tasks and to the usage of queues. Counting sums up the bytes of finished tasks, and of
redirects, which lead from the id of a skipped duplicate to the existing task.

A table is named by the prefix of its row keys, and a cursor is the row key at which the next step begins. The first
table of each phase sorts before the second, so the cursor also tells which table is being scanned.
"""

from collections.abc import Iterator
from typing import Final

from kvstore.common import levels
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
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, is_running
from kvstore.queues.state.tasks.ledger.index import PRESENT, TASK_BYTES, listing_of, write_rows
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import ENDS, TASKS, read_end, read_options, read_task
from kvstore.queues.state.tasks.redirects import REDIRECTS, queue_in
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import aliases, finished
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.schedules import SCHEDULES
from kvstore.queues.state.tasks.transitions.outcomes import index_outcome, rewrite_outcome
from kvstore.store.state.mvcc import schema

STEP_ROWS: Final = 250
STEP_BYTES_MAX: Final = 8 << 20


def has_index(totals: LedgerTotals, level: int) -> bool:
    """Whether all tasks are in the index."""
    if level < levels.TASK_INDEX:
        return False
    has_tasks = totals.bytes > 0
    return totals.is_indexed or not has_tasks


def needs_step(totals: LedgerTotals, level: int) -> bool:
    has_tasks = totals.bytes > 0
    if not has_tasks:
        return False
    if level >= levels.FINISHED_LIMIT:
        return totals.counted_until != finished.ALL_COUNTED
    return level >= levels.TASK_INDEX and not totals.is_indexed


def index_more(lifecycle: Lifecycle, _: TasksIndex, now: int) -> None:
    """Run the next step of the first phase that is incomplete."""
    totals = lifecycle.ledger.totals
    if lifecycle.level >= levels.TASK_INDEX and not totals.is_indexed:
        _indexing_step(lifecycle, now)
    elif lifecycle.level >= levels.FINISHED_LIMIT and totals.counted_until != finished.ALL_COUNTED:
        _counting_step(lifecycle)


class _Page:
    """The rows of one step: at most STEP_ROWS, and fewer if handling them reads and writes STEP_BYTES_MAX."""

    def __init__(self, rows: TaskRows, table: bytes, cursor: bytes) -> None:
        self._rows = rows
        self._work_limit = rows.work_bytes + STEP_BYTES_MAX
        self._scanned = rows.scan(max(cursor, table), schema.after(table), STEP_ROWS)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        for row_key, value in self._scanned:
            yield row_key, value
            if self._is_cut_short():
                return

    def _is_cut_short(self) -> bool:
        return self._rows.work_bytes >= self._work_limit

    def was_last(self) -> bool:
        # A short page ends the scan. An empty one might never come, since new tasks may keep arriving.
        return len(self._scanned) < STEP_ROWS and not self._is_cut_short()


def _indexing_step(lifecycle: Lifecycle, now: int) -> None:
    totals = lifecycle.ledger.totals
    table = TASKS if totals.indexed_until < SCHEDULES else SCHEDULES
    page = _Page(lifecycle.rows, table, totals.indexed_until)
    for row_key, _ in page:
        if table == TASKS:
            _index_old_task(lifecycle, row_key.removeprefix(table).decode(), now)
        else:
            _add_schedule_to_usage(lifecycle, row_key)
        totals.indexed_until = row_key + b"\0"

    if page.was_last():
        totals.indexed_until = SCHEDULES  # the start of the second table, where the cursor also rests at the end
        if table == SCHEDULES:
            totals.is_indexed = True
    lifecycle.ledger.write_totals()


def _add_schedule_to_usage(lifecycle: Lifecycle, row_key: bytes) -> None:
    encoded = lifecycle.rows.get_large(row_key) or b""
    queue = TaskSchedule.FromString(encoded).task.queue
    lifecycle.ledger.usage.add(queue, len(encoded))
    lifecycle.ledger.schedule_counts.add(queue, 1)


def _counting_step(lifecycle: Lifecycle) -> None:
    totals = lifecycle.ledger.totals
    table = REDIRECTS if totals.counted_until < ENDS else ENDS
    page = _Page(lifecycle.rows, table, totals.counted_until)
    for row_key, value in page:
        totals.counted_until = row_key + b"\0"  # moves first, since `finished` counts only the rows before the cursor
        if table == REDIRECTS:
            finished.count_row(lifecycle.ledger, row_key, queue_in(value), len(row_key + value))
        else:
            _count_task(lifecycle, row_key.removeprefix(table).decode())

    if page.was_last():
        totals.counted_until = ENDS if table == REDIRECTS else finished.ALL_COUNTED
    lifecycle.ledger.write_totals()


def _count_task(lifecycle: Lifecycle, id_: str) -> None:
    outcome = read_end(lifecycle.rows, id_)
    if outcome is not None and outcome.listing:  # only indexed tasks are counted
        queue = read_options(lifecycle.rows, id_).queue
        finished.count_task(lifecycle.rows, lifecycle.ledger, queue, id_, outcome, sign=1)


# Adds a task from before levels.TASK_INDEX to the index by which tasks are listed, and to its queue's usage.
#
# The task gets what a newer task has from the start: a time of submission, and a *listing*, which locates its rows in
# the index. The listing is kept in the task's outcome if it has finished, and otherwise in its Delivery.


def _index_old_task(lifecycle: Lifecycle, id_: str, now: int) -> None:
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
        state = WAITING if delivery.due_time == NO_DELAY else DELAYED
        write_rows(lifecycle.rows, listing, delivery.queue, delivery.task_id, state, PRESENT)

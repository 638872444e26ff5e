"""Recomputes the index of tasks and the usage of queues from the tasks themselves, to check what apply has kept."""

from collections import Counter
from struct import unpack

from kvstore.pb.tasks_pb2 import FAILED, RUNNING, JournalHead, TaskSchedule, TaskSubmitRequest
from kvstore.queues.state.tasks.commands.staged_rows import PARTS
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.storage import all_rows
from kvstore.queues.state.tasks.reads import ENDS, TASKS, read_end, read_status
from kvstore.queues.state.tasks.redirects import REDIRECTS
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.journals import journal_bytes, read_head, successor_id
from kvstore.queues.state.tasks.tables.message_copies import COPIES
from kvstore.queues.state.tasks.tables.schedules import SCHEDULES
from kvstore.queues.state.tasks.totals import count_totals


def assert_index_matches(store):
    rows = TaskRows(store)
    totals = count_totals(rows)
    if not totals.is_indexed:
        return
    expected = set()
    stored = Counter()
    prunable = Counter()
    schedules = Counter()
    finished = Counter()
    for row, _ in all_rows(rows, TASKS):
        status = read_status(store, row[1:].decode())
        task = status.task
        end = read_end(rows, status.task.id)
        is_message = is_subscription(task.queue)
        if copy := rows.get_large(COPIES + row[1:]):
            stored[task.queue] += len(copy)
        if is_message and status.state != FAILED and not (end and end.listing):
            continue
        stored[task.queue] += journal_bytes(read_head(rows, successor_id(task.id)) or JournalHead())
        size_before = stored[task.queue]
        stored[task.queue] += index.TASK_BYTES + (0 if is_message else task.ByteSize())
        if end is not None:
            stored[task.queue] += len(end.result) + end.error_size
            prunable[task.queue] += end.prunable_bytes
            assert not end.prunable_bytes or (end.state != FAILED and not task.keep_ms)
        elif (delivery := Ledger.read(rows, task.id)) is not None:
            stored[task.queue] += delivery.error_bytes
        if head := read_head(rows, task.id):
            stored[task.queue] += journal_bytes(head)
        if end is not None and end.state != FAILED and ENDS + row[1:] < totals.counted_until:
            finished[task.queue] += stored[task.queue] - size_before
        selections = [index.ALL, index.selection(index.BY_NAME, task.name), *[index.WORKFLOWS] * task.is_workflow]
        selections += [index.selection(index.BY_PARENT, task.parent.id)] * task.HasField("parent")
        state = (end or status).state
        if end and end.prunable_bytes:
            state += index.SPARED if end.is_spared else index.PRUNABLE
        position = index.inverted(end.time if is_message else task.submitted) + task.id.encode()
        expected |= {index.series(state, one, task.queue) + position for one in selections if state != RUNNING}
    for row, _ in all_rows(rows, SCHEDULES):
        schedule = TaskSchedule.FromString(rows.get_large(row))
        stored[schedule.task.queue] += schedule.ByteSize()
        schedules[schedule.task.queue] += 1
    for row, value in all_rows(rows, REDIRECTS):
        queue = value.partition(b"\0")[0].decode()
        stored[queue] += len(row + value)
        if row < totals.counted_until:
            finished[queue] += len(row + value)
    for row, _ in all_rows(rows, PARTS):
        for task in TaskSubmitRequest.FromString(rows.get_large(row)).tasks:
            stored[task.queue] += task.ByteSize() + index.TASK_BYTES
    assert all(rows.get(TASKS + row[1:]) for row, _ in all_rows(rows, COPIES))
    assert {row for row, _ in all_rows(rows, b"y")} == expected
    assert {row[1:].decode(): unpack(">qq", value)[0] for row, value in all_rows(rows, b"V")} == schedules
    assert {row[1:].decode(): unpack(">qq", value)[0] for row, value in all_rows(rows, b"F")} == finished
    usage = {row[1:].decode(): unpack(">qq", value) for row, value in all_rows(rows, b"v")}
    assert usage == {queue: (size, prunable[queue]) for queue, size in stored.items()}

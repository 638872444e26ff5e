"""Recomputes the ledger's totals from the rows of tasks, so that a restore need not trust the stored totals."""

from collections.abc import Iterator

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Delivery, LedgerTotals, StagedGroup, TaskEnd, TaskSubmitRequest
from kvstore.queues.state.tasks.commands.staged_rows import PARTS, STAGED_GROUPS
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.ledger.state import DELIVERIES, TOTALS
from kvstore.queues.state.tasks.ledger.storage import all_rows
from kvstore.queues.state.tasks.reads import ENDS, TASKS
from kvstore.queues.state.tasks.redirects import REDIRECTS
from kvstore.queues.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.queues.state.tasks.tables.journals import ENTRIES, ENTRY_BYTES
from kvstore.queues.state.tasks.tables.message_copies import COPIES
from kvstore.queues.state.tasks.tables.schedules import SCHEDULES
from kvstore.queues.state.tasks.transitions.creation import RESERVATIONS
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore


def count_totals(rows: TaskRows) -> LedgerTotals:
    """Compute the totals by reading all tasks, which is too slow for apply.

    What cannot be derived from the other rows, such as the newest fencing token, is taken from the stored totals.
    """
    schedule_sizes = [len(schedule) for schedule in _values(rows, SCHEDULES)]
    totals = LedgerTotals.FromString(rows.get(TOTALS) or b"")
    totals.bytes = sum(schedule_sizes) + _task_bytes(rows) + _staged_bytes(rows)
    totals.schedules = len(schedule_sizes)
    return totals


def _task_bytes(rows: TaskRows) -> int:
    size = sum(len(task) + TASK_BYTES for task in _values(rows, TASKS))
    for value in _values(rows, ENDS):
        end = TaskEnd.FromString(value)
        size += len(end.result) + end.error_size + end.astray.task.reserved_bytes
    for _, value in all_rows(rows, DELIVERIES):
        delivery = Delivery.FromString(value)
        size += delivery.error_bytes + delivery.task.reserved_bytes
    size += sum(schema.unpack_u64(reserved) for _, reserved in all_rows(rows, RESERVATIONS))
    size += sum(len(entry) + ENTRY_BYTES for entry in _values(rows, ENTRIES))
    size += sum(len(row + value) for row, value in all_rows(rows, REDIRECTS))
    size += sum(len(change) for change in _values(rows, COPIES))
    return size


def _staged_bytes(rows: TaskRows) -> int:
    size = 0
    for value in _values(rows, PARTS):
        part = TaskSubmitRequest.FromString(value)
        size += len(value) + TASK_BYTES * len(part.tasks)
    for _, value in all_rows(rows, STAGED_GROUPS):
        size += StagedGroup.FromString(value).reserved_bytes
    return size


def _values(rows: TaskRows, kind: bytes) -> Iterator[bytes]:
    """Yield the whole value of each row with the prefix `kind`. A scan returns only the first piece of a large one."""
    for row, piece in all_rows(rows, kind):
        yield piece if len(piece) < PIECE_BYTES else rows.get_part(row, start=0)


def bump_tokens(store: MvccStore, bump: int) -> bool:
    """Raise the counter of fencing tokens in a restored store, so that the tokens of lost attempts do not repeat.

    Returns False if the store has tasks but its feature level does not allow raising the counter. Each member restores
    the backup by itself, and a member of an earlier release must arrive at the same state.
    """
    if not bump:
        return True
    stored = TaskRows(store).get(TOTALS)
    if store.feature_level < levels.TASK_INDEX:
        return not stored  # a store without totals has never issued a token

    totals = LedgerTotals.FromString(stored or b"")
    totals.number += bump
    batch = store.engine.batch()
    batch.put(schema.TASK + TOTALS, totals.SerializeToString())
    store.write(batch)
    return True

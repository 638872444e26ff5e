"""Counts the bytes of each queue's completed and cancelled tasks. From LEVEL_FINISHED_LIMIT on.

These bytes are a part of all that the queue stores (ledger/usage.py), and the rest is its backlog. Dead letters belong
to the backlog, because their work is not done.

An upgraded cluster counts its existing tasks in the order of their rows (indexing.py). Meanwhile, changes of the rows
that the count has not reached are ignored, since the count will see their result.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import FAILED, TaskEnd
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.ledger.index import TASK_BYTES, is_run
from kvstore.state.tasks.reads import ENDS, exact_definition_bytes, has_finished, is_dead_letter
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.journals import journal_bytes, read_head

ALL_COUNTED: Final = b"\xff"  # sorts after every row


def count_row(ledger: Ledger, row: bytes, queue: str, size: int) -> None:
    """Count bytes that belong to a row. `size` is negative if they are deleted."""
    if row < ledger.totals.counted_until:
        ledger.finished.add(queue, size)


def count_task(rows: TaskRows, ledger: Ledger, queue: str, id_: str, end: TaskEnd, sign: int) -> None:
    """Add an indexed task that has finished, or with a `sign` of -1 subtract it."""
    if end.state == FAILED or not ledger.totals.counted_until:
        return
    size = TASK_BYTES + exact_definition_bytes(rows, id_) + len(end.result) + end.error_size
    head = read_head(rows, id_) if is_run(end.listing) else None
    if head is not None:
        size += journal_bytes(head)
    count_row(ledger, ENDS + id_.encode(), queue, sign * size)


def count_journal_change(rows: TaskRows, ledger: Ledger, queue: str, id_: str, size: int) -> None:
    """Count a change in the size of a run's journal, if the run has completed or was cancelled."""
    if ENDS + id_.encode() >= ledger.totals.counted_until:
        return
    if has_finished(rows, id_) and not is_dead_letter(rows, id_):
        ledger.finished.add(queue, size)

"""Counts the bytes of each queue's completed and cancelled tasks, in `ledger.finished`. From levels.FINISHED_LIMIT on.

A quota subtracts these bytes from all that a queue stores, to get its backlog. Dead letters (the state FAILED) are not
counted here: their work is not done, so they belong to the backlog.

After an upgrade, a background scan counts the existing tasks in the order of their row keys (indexing.py).
`ledger.totals.counted_until` is the scan's cursor: empty before the scan, and ALL_COUNTED after it. A change to a row
at or beyond the cursor is ignored here, because the scan will count that row later.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import FAILED, TaskEnd
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES, is_run
from kvstore.queues.state.tasks.reads import ENDS, exact_definition_bytes, has_finished, is_dead_letter
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import journal_bytes, read_head

ALL_COUNTED: Final = b"\xff"  # sorts after every row


def count_row(ledger: Ledger, row: bytes, queue: str, size_change: int) -> None:
    """Count bytes that belong to a row. `size_change` is negative if they are deleted."""
    is_scanned = row < ledger.totals.counted_until
    if is_scanned:
        ledger.finished.add(queue, size_change)


def count_task(rows: TaskRows, ledger: Ledger, queue: str, id_: str, outcome: TaskEnd, sign: int) -> None:
    """Add an indexed task that has finished, or with a `sign` of -1 subtract it."""
    counted_until = ledger.totals.counted_until
    has_scan_begun = counted_until != b""
    if outcome.state == FAILED or not has_scan_begun:
        return
    size = TASK_BYTES + exact_definition_bytes(rows, id_) + len(outcome.result) + outcome.error_size
    # A workflow run also has a journal.
    journal_head = read_head(rows, id_) if is_run(outcome.listing) else None
    if journal_head is not None:
        size += journal_bytes(journal_head)
    outcome_row = ENDS + id_.encode()
    if outcome_row < counted_until:
        ledger.finished.add(queue, sign * size)


def count_journal_change(rows: TaskRows, ledger: Ledger, queue: str, id_: str, size_change: int) -> None:
    """Count a change in the size of a workflow run's journal, if the run has completed or was cancelled."""
    outcome_row = ENDS + id_.encode()
    is_scanned = outcome_row < ledger.totals.counted_until
    if not is_scanned:
        return
    if has_finished(rows, id_) and not is_dead_letter(rows, id_):
        ledger.finished.add(queue, size_change)

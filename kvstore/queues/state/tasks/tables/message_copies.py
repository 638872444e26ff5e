"""The copies of their messages that dead letters and delayed messages keep. From levels.NO_EVICTION on.

    M ID      the Change of the message with this task id

A message's task only refers to its change in the history. Before the history is pruned that far, the leader gives
such a task a copy (queues/space/dead_letters.py). It counts for the subscription's queue, and is deleted with the task.
"""

from typing import Final

from kvstore.pb.history_pb2 import Change
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.store.state.mvcc.store import EngineReader

COPIES: Final = b"M"


def has_copy(rows: TaskRows, id_: str) -> bool:
    return rows.get(COPIES + id_.encode()) is not None


def read_copy(store: EngineReader, id_: str) -> Change | None:
    encoded = TaskRows(store).get_large(COPIES + id_.encode())
    return None if encoded is None else Change.FromString(encoded)


def store_copy(rows: TaskRows, ledger: Ledger, queue: str, id_: str, change: bytes) -> None:
    rows.put_large(COPIES + id_.encode(), change)
    ledger.totals.bytes += len(change)
    ledger.usage.add(queue, len(change))


def delete_copy(rows: TaskRows, ledger: Ledger, queue: str, id_: str) -> None:
    may_have_copies = bool(ledger.usage.stored.get(queue))  # most groups store nothing, and so save this read
    if may_have_copies and has_copy(rows, id_):
        size = rows.delete_large(COPIES + id_.encode())
        ledger.totals.bytes -= size
        ledger.usage.add(queue, -size)

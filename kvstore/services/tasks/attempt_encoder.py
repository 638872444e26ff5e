"""Encodes attempts for the streams of workers."""

from typing import final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field, is_erased
from kvstore.mvcc.history.changes import change_of
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.store import MvccStore
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Delivery, TaskAttempt
from kvstore.state.queue_commands import Tasks
from kvstore.state.tasks.consumer_groups import is_subscription, message_offset
from kvstore.state.tasks.losses import is_suspect


@final
class AttemptEncoder:
    """Encodes attempts. Use one encoder for attempts that are sent together, since it caches their history records."""

    def __init__(self, store: MvccStore, tasks: Tasks) -> None:
        self._store = store
        self._tasks = tasks
        self._records: Records | None = None

    def encode(self, delivery: Delivery) -> bytes:
        """Return an encoded item of TaskWorkResponse.attempts."""
        attempt = TaskAttempt(
            token=delivery.number,
            number=delivery.attempt,
            change=self._change(delivery.item) if is_subscription(delivery.queue) else None,
            awaits_start=delivery.awaits_start,
            is_suspect=is_suspect(delivery),
            releases=delivery.task.releases,
        )
        task = field(b"\x0a", self._tasks.definition(delivery.item))  # TaskAttempt.task, which is stored encoded
        return field(b"\x12", task + attempt.SerializeToString())

    def _change(self, id_: str) -> Change | None:
        """Return the task's message, or None if the task is not a message, or the message was pruned or erased."""
        offset = message_offset(id_)
        if offset is None:
            return None
        row = schema.event_row(*offset)
        event = self._store.get(row)
        if event is None or is_erased(event):
            return None
        self._records = self._records or Records(self._store)
        return change_of(self._records, (row, event))

"""Encodes attempts for the streams of workers.

A consumer group's message is a task too. Its id contains the offset of a change in the history: a revision, and the
position within that revision (`sub`). The change itself is read from the history each time that the message is sent.
"""

from typing import Final, final

from kvstore.auth.table import Identity
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field, is_erased
from kvstore.mvcc.history.changes import change_of
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import Delivery, TaskAttempt, TaskState
from kvstore.state.queue_commands import Tasks
from kvstore.state.tasks.admission.permissions import refuse_reading_task
from kvstore.state.tasks.commands.losses import is_suspect
from kvstore.state.tasks.ledger.index import is_run
from kvstore.state.tasks.reads import read_status
from kvstore.state.tasks.tables.consumer_groups import is_subscription, message_offset
from kvstore.state.topics.gaps import GAP_SUB
from raft.varint import varint

_ATTEMPT_TAG: Final = b"\x12"  # the protobuf tag of TaskWorkResponse.attempts
# The tags of the fields of TaskAttempt.
_TASK_TAG: Final = b"\x0a"
_TOKEN_TAG: Final = b"\x10"
_NUMBER_TAG: Final = b"\x18"
_CHANGE_TAG: Final = b"\x22"
_JOURNAL_TAG: Final = b"\x42"

_AWAITS_START: Final = TaskAttempt(awaits_start=True).SerializeToString()


def check_redeliverable(store: MvccStore, who: Identity, task_id: str) -> None:
    """Raise KvError for a dead letter whose message is gone. Call it before proposing a retry."""
    status = read_status(store, task_id)
    if status is None or status.state != TaskState.FAILED:
        return
    offset = message_offset(task_id)
    if offset is None or not is_subscription(status.task.queue):
        return
    revision, sub = offset
    if sub == GAP_SUB:
        return  # this dead letter reports a range of pruned messages, and has no message of its own
    if refuse_reading_task(store.auth, who, status.task, store):
        return  # the error below would reveal something about the message

    event = store.get(schema.event_row(revision, sub))
    if event is None or is_erased(event):
        raise KvError(Code.FAILED_PRECONDITION, "kvstore: the message was pruned or erased; discard its dead letter")


@final
class AttemptEncoder:
    """Encodes attempts and caches their history records. Use one encoder for each batch of attempts."""

    def __init__(self, store: MvccStore, tasks: Tasks) -> None:
        self._store = store
        self._tasks = tasks
        self._records: Records | None = None

    def encode(self, delivery: Delivery) -> bytes:
        """Encode one item of TaskWorkResponse.attempts by hand, which is three times faster than protobuf."""
        task_id = delivery.item
        fencing_token = delivery.number
        parts = [field(_TASK_TAG, self._tasks.definition(task_id))]  # the task is stored encoded
        parts += [_TOKEN_TAG, varint(fencing_token), _NUMBER_TAG, varint(delivery.attempt)]

        if is_subscription(delivery.queue):
            change = self._encode_change(task_id)
            if change:
                parts.append(field(_CHANGE_TAG, change))
        # A new workflow run comes with its empty journal, which saves the worker a request.
        if is_run(delivery.listing):
            journal = self._tasks.empty_journal(task_id)
            if journal is not None:
                parts.append(field(_JOURNAL_TAG, journal.SerializeToString()))
        if delivery.awaits_start:
            parts.append(_AWAITS_START)
        if delivery.losses or delivery.HasField("task"):
            rare_fields = TaskAttempt(is_suspect=is_suspect(delivery), releases=delivery.task.releases)
            parts.append(rare_fields.SerializeToString())
        return field(_ATTEMPT_TAG, b"".join(parts))

    def _encode_change(self, task_id: str) -> bytes:
        """Return the encoded Change of a message, or b"" for an ordinary task or a pruned or erased message."""
        offset = message_offset(task_id)
        if offset is None:
            return b""
        row = schema.event_row(*offset)
        event = self._store.get(row)
        if event is None or is_erased(event):
            return b""
        if self._records is None:
            self._records = Records(self._store)
        return change_of(self._records, (row, event)).SerializeToString()

"""Encodes attempts for the streams of workers.

An *attempt* is one run of a task. The cluster records it as a Delivery, and the worker receives it as a TaskAttempt.

A consumer group's message is a task too. Its id contains the offset of a change in the history: a revision, and the
position within that revision (`sub`). The change itself is read from the history each time that the message is sent.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, TaskAttempt
from kvstore.queues.state.tasks.commands.failures import describe_refusals, would_go_to_others
from kvstore.queues.state.tasks.commands.losses import is_suspect
from kvstore.queues.state.tasks.ledger.index import is_run
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription, message_offset
from kvstore.queues.state.tasks.tables.message_copies import read_copy
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, field, is_erased
from kvstore.store.state.mvcc.history.changes import change_of
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.store import MvccStore
from raft.varint import varint

_ATTEMPT_TAG: Final = b"\x12"  # the protobuf tag of TaskWorkResponse.attempts
# The tags of the fields of TaskAttempt.
_TASK_TAG: Final = b"\x0a"
_TOKEN_TAG: Final = b"\x10"
_NUMBER_TAG: Final = b"\x18"
_CHANGE_TAG: Final = b"\x22"
_JOURNAL_TAG: Final = b"\x42"

_AWAITS_START: Final = TaskAttempt(awaits_start=True).SerializeToString()
_HAS_UNTRIED_WORKERS: Final = TaskAttempt(has_untried_workers=True).SerializeToString()


@final
class AttemptEncoder:
    """Encodes attempts and caches their history records. Use one encoder for each batch of attempts."""

    def __init__(self, store: MvccStore, tasks: Tasks) -> None:
        self._store = store
        self._tasks = tasks
        self._records: Records | None = None

    def encode(self, delivery: Delivery) -> bytes:
        """Encode one item of TaskWorkResponse.attempts by hand, which is three times faster than protobuf."""
        task_id = delivery.task_id
        fencing_token = delivery.number
        parts = [field(_TASK_TAG, self._tasks.definition(task_id))]  # the task is stored encoded
        parts += [_TOKEN_TAG, varint(fencing_token), _NUMBER_TAG, varint(delivery.attempt)]

        if is_subscription(delivery.queue):
            change = self._encode_change(task_id)
            if change:
                parts.append(field(_CHANGE_TAG, change))
        elif would_go_to_others(self._tasks.ledger, self._store.feature_level, delivery):
            parts.append(_HAS_UNTRIED_WORKERS)
        is_workflow_run = is_run(delivery.listing)
        if is_workflow_run:  # a new run comes with its empty journal, which saves the worker a request
            journal = self._tasks.empty_journal(task_id)
            if journal is not None:
                describe_refusals(journal, self._tasks.ledger, self._store.feature_level, delivery)
                parts.append(field(_JOURNAL_TAG, journal.SerializeToString()))
        if delivery.awaits_start:  # the worker has to report when it starts this attempt
            parts.append(_AWAITS_START)

        # Most attempts have neither lost a worker nor any options, and so skip the slower protobuf encoder.
        has_lost_workers = delivery.losses > 0
        if has_lost_workers or delivery.HasField("task"):
            rare_fields = TaskAttempt(
                is_suspect=is_suspect(delivery),  # so many workers were lost that the task may be what kills them
                releases=delivery.task.releases,  # how often a worker has put the task back with a delay
            )
            parts.append(rare_fields.SerializeToString())
        return field(_ATTEMPT_TAG, b"".join(parts))

    def _encode_change(self, task_id: str) -> bytes:
        """Return the encoded Change of a message, or b"" for an ordinary task or a pruned or erased message."""
        offset = message_offset(task_id)
        if offset is None:
            return b""
        revision, sub = offset
        row = schema.event_row(revision, sub)
        event = self._store.get(row)
        if event is not None and is_erased(event):
            return b""
        # Pruning may have left the event as its key's value, but not the record of its author.
        may_be_pruned = event is None or revision < self._store.pruned.at(event_key(event))
        if may_be_pruned and (copy := read_copy(self._store, task_id)) is not None:
            return copy.SerializeToString()
        if event is None:
            return b""
        if self._records is None:
            self._records = Records(self._store)
        return change_of(self._records, (row, event)).SerializeToString()

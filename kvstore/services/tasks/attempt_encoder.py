"""Encodes attempts for the streams of workers."""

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
from kvstore.state.tasks.admission.permissions import refuse_task
from kvstore.state.tasks.commands.losses import is_suspect
from kvstore.state.tasks.reads import read_status
from kvstore.state.tasks.tables.consumer_groups import is_subscription, message_offset
from kvstore.state.tasks.tables.index import is_run
from kvstore.state.topics.gaps import GAP_SUB
from raft.varint import varint

_AWAITS_START: Final = TaskAttempt(awaits_start=True).SerializeToString()


def check_redeliverable(store: MvccStore, who: Identity, id_: str) -> None:
    """Raise KvError for a dead letter whose message is gone. Call it before proposing a retry."""
    status = read_status(store, id_)
    if status is None or status.state != TaskState.FAILED or not is_subscription(status.task.queue):
        return
    offset = message_offset(id_)
    if offset is None or offset[1] == GAP_SUB or refuse_task(store.auth, who, status.task, store):
        return
    if (event := store.get(schema.event_row(*offset))) is None or is_erased(event):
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
        id_ = delivery.item
        parts = [field(b"\x0a", self._tasks.definition(id_))]  # TaskAttempt.task, which is stored encoded
        parts += [b"\x10", varint(delivery.number), b"\x18", varint(delivery.attempt)]  # `token` and `number`
        if is_subscription(delivery.queue) and (change := self._change(id_)):
            parts.append(field(b"\x22", change))
        if is_run(delivery.listing) and (journal := self._tasks.empty_journal(id_)) is not None:
            parts.append(field(b"\x42", journal.SerializeToString()))
        if delivery.awaits_start:
            parts.append(_AWAITS_START)
        if delivery.losses or delivery.HasField("task"):
            rare = TaskAttempt(is_suspect=is_suspect(delivery), releases=delivery.task.releases)
            parts.append(rare.SerializeToString())
        return field(b"\x12", b"".join(parts))

    def _change(self, id_: str) -> bytes:
        """Return the encoded Change of a message, or b"" for an ordinary task or a pruned or erased message."""
        offset = message_offset(id_)
        if offset is None:
            return b""
        row = schema.event_row(*offset)
        event = self._store.get(row)
        if event is None or is_erased(event):
            return b""
        self._records = self._records or Records(self._store)
        return change_of(self._records, (row, event)).SerializeToString()

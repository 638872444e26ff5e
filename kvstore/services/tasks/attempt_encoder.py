"""Encodes attempts for the streams of workers. It copies stored bytes, which is much cheaper than building messages."""

from typing import final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field, is_erased
from kvstore.mvcc.history.changes import about, change_of
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.history.ttl_records import record_of
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.state.queue_commands import Tasks
from kvstore.state.tasks.consumer_groups import is_subscription, message_offset
from kvstore.state.tasks.losses import is_suspect
from raft.varint import varint


@final
class AttemptEncoder:
    """Encodes attempts. Use one encoder for attempts that are sent together, since it caches their history records."""

    def __init__(self, store: MvccStore, tasks: Tasks) -> None:
        self._store = store
        self._tasks = tasks
        self._records: Records | None = None
        # A cache of encoded Change messages, without their `event` field.
        self._about: dict[tuple[int, int, int, str, str, int], bytes] = {}

    def encode(self, delivery: Delivery) -> bytes:
        """Return an encoded item of TaskWorkResponse.attempts."""
        id_ = delivery.item
        task = self._tasks.definition(id_)
        attempt = b"\x0a%b%b\x10%b\x18%b" % (varint(len(task)), task, varint(delivery.number), varint(delivery.attempt))
        if is_subscription(delivery.queue):
            attempt += self._change(id_)
        if delivery.awaits_start:
            attempt += b"\x28\x01"
        if delivery.losses and is_suspect(delivery):
            attempt += b"\x30\x01"
        if delivery.task.releases:
            attempt += b"\x38" + varint(delivery.task.releases)
        return field(b"\x12", attempt)

    def _change(self, id_: str) -> bytes:
        """Encode TaskAttempt.change. It is empty if the task is not a message, or the message was pruned or erased."""
        offset = message_offset(id_)
        if offset is None:
            return b""
        revision, sub = offset
        event = self._store.get(schema.event_row(revision, sub))
        if event is None or is_erased(event):
            return b""
        if record_of(self._store, revision, event) is not None:
            return field(
                b"\x22", change_of(Records(self._store), (schema.event_row(*offset), event)).SerializeToString()
            )
        records = self._records = self._records or Records(self._store)
        record, origin = records.of(revision)
        key = (record.index, record.time, origin.member, origin.user, origin.request_id, sub)
        rest = self._about.get(key)
        if rest is None:
            rest = self._about[key] = about(records, revision, sub).SerializeToString()
        return field(b"\x22", field(b"\x0a", event) + rest)

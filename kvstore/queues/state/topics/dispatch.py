"""Applies the leader's dispatch commands, which create a task for each change that a consumer group subscribes to.

Such a task is a *message*. For the group `mail`, whose definition has the id 7, the first change of revision 120
becomes the message `mail/7/120.0`. Its payload is the changed key.

The leader may *defer* busy keys, so that the messages of other keys can pass them. The group stores the list of those
keys in `deferred`, and the version of that list in `deferrals`.

Messages with the same *ordering key* (`order`) are processed one after another.
"""

from typing import Final, final

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Delivery, Task, TasksFeed
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.bulk import enqueue_new
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.ledger.ordering import enqueue_in_order
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, advance_offset, message_template
from raft.varint import varint

_ID_TAG: Final = b"\x0a"  # the protobuf tag of Task.id, which is the first field


def dispatch(lifecycle: Lifecycle, command: TasksFeed, now: int) -> None:
    """Advance a consumer group's offset, and create a task for each change in the command. Raises KvError."""
    if lifecycle.level >= levels.DELIVERY and _is_outdated(lifecycle.ledger, command):
        raise OFFSET_ADVANCED.fresh()  # the one error for all outdated commands, even if the offset is unchanged

    subscription = advance_offset(lifecycle.ledger, command)
    if lifecycle.level >= levels.DELIVERY and command.HasField("deferred"):
        del subscription.deferred[:]
        subscription.deferred.extend(command.deferred.keys)
        subscription.deferrals += 1

    template = message_template(subscription)
    if command.changes:
        lifecycle.mark_indexed_before_message()
    _create_messages(lifecycle, command, template, now)


def _is_outdated(ledger: Ledger, command: TasksFeed) -> bool:
    subscription = ledger.subscriptions.get(command.queue)
    if subscription is None or subscription.is_ordered:
        return True  # the group was deleted, and a subscription of the other kind may have taken its name
    if ledger.queues[command.queue].row.clearing:
        return True  # its old messages are being removed after a seek
    return subscription.deferrals != command.deferrals


@final
class _MessageEncoder:
    """Encodes messages quickly. Those of one key differ only in their ids, so the other fields are encoded once."""

    def __init__(self, template: Task) -> None:
        """`template` must have no id. The encoder takes it over, and changes it."""
        self._template = template
        self._encoded_fields: dict[tuple[bytes, bytes], bytes] = {}  # by key and ordering key

    def encode(self, id_: bytes, key: bytes, ordering_key: bytes) -> bytes:
        other_fields = self._encoded_fields.get((key, ordering_key))
        if other_fields is None:
            self._template.payload = key
            self._template.order = ordering_key
            other_fields = self._template.SerializeToString()
            self._encoded_fields[key, ordering_key] = other_fields
        return b"".join((_ID_TAG, varint(len(id_)), id_, other_fields))


def _create_messages(lifecycle: Lifecycle, command: TasksFeed, template: Task, now: int) -> None:
    """Give each change an id, store its message, and enqueue that. The steps are inlined for speed."""
    ledger = lifecycle.ledger
    queue = command.queue
    run_timeout_ms = template.run_timeout_ms
    id_prefix = template.id  # such as "mail/7/"
    template.id = ""
    encoder = _MessageEncoder(template)
    batch: list[str] = []  # consecutive messages without an ordering key, which are enqueued together
    count = 0
    definition_bytes = 0

    for change in command.changes:
        offset = change.place
        id_ = f"{id_prefix}{offset.revision}.{offset.sub}"
        if lifecycle.has_task(id_):
            id_ = _avoid_other_queues(lifecycle, queue, id_)
            if lifecycle.has_task(id_):
                continue  # this queue has the message, so the change has been dispatched before

        ordering_key = change.order
        encoded_id = id_.encode()
        definition = encoder.encode(encoded_id, change.key, ordering_key)
        lifecycle.rows.put_large(TASKS + encoded_id, definition)
        count += 1
        definition_bytes += len(definition)

        if not ordering_key:
            batch.append(id_)
            continue
        if batch:  # these come first, so that the queue keeps the order of the changes
            enqueue_new(ledger, queue, batch, run_timeout_ms, now)
            batch = []
        delivery = Delivery(queue=queue, task_id=id_, run_timeout_ms=run_timeout_ms, order=ordering_key, due_time=now)
        enqueue_in_order(ledger, delivery, now)

    enqueue_new(ledger, queue, batch, run_timeout_ms, now)
    ledger.totals.bytes += definition_bytes + count * TASK_BYTES
    ledger.queues[queue].submitted += count


def _avoid_other_queues(lifecycle: Lifecycle, queue: str, id_: str) -> str:
    """Return a message's id, or a substitute if a task of another queue has taken it."""
    if lifecycle.level >= levels.ISOLATION:
        id_ = id_in_queue(lifecycle.rows, queue, id_)
    return id_

"""Applies the leader's dispatch commands, which create a task for each change that a consumer group subscribes to."""

from typing import Final

from kvstore.mvcc.encoding import field
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_ISOLATION
from kvstore.pb.tasks_pb2 import Delivery, Task, TasksFeed
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, advance_offset

_ID_TAG: Final = b"\x0a"  # the protobuf tag of Task.id, which is the first field


def dispatch(lifecycle: Lifecycle, command: TasksFeed, now: int) -> None:
    """Advance a consumer group's offset, and create a task for each change in the command. Raises KvError."""
    # Clearing, deferred keys and the definitions of ordered subscriptions exist from LEVEL_DELIVERY on.
    subscription = lifecycle.ledger.subscriptions.get(command.queue) if lifecycle.level >= LEVEL_DELIVERY else None
    if subscription is not None:
        is_clearing = lifecycle.ledger.queues[command.queue].row.clearing != ""
        # The leader may defer busy keys, so that the messages of other keys can pass them. `deferrals` is the version
        # of the list of those keys, and a command that was built from another version could skip or repeat messages.
        is_outdated = subscription.deferrals != command.deferrals
        if subscription.is_ordered or is_clearing or is_outdated:
            raise OFFSET_ADVANCED.fresh()

    template = advance_offset(lifecycle.ledger, command)
    if subscription is not None and command.HasField("deferred"):
        del subscription.deferred[:]
        subscription.deferred.extend(command.deferred.keys)
        subscription.deferrals += 1
    _create_messages(lifecycle, command, template, now)


def _create_messages(lifecycle: Lifecycle, command: TasksFeed, template: Task, now: int) -> None:
    """Create a task for each change. This is faster than `create_all`, since the tasks share their options."""
    queue = command.queue
    run_timeout_ms = template.run_timeout_ms
    id_prefix = template.id
    template.id = ""
    encoded_templates: dict[tuple[bytes, bytes], bytes] = {}  # the tasks without their ids, by key and ordering key
    unordered_ids: list[str] = []  # consecutive messages without an ordering key, which are enqueued together
    count = 0
    size = 0

    for change in command.changes:
        offset = change.place
        id_ = f"{id_prefix}{offset.revision}.{offset.sub}"
        if lifecycle.has_task(id_):
            # If the id belongs to a task of another queue, the message gets another id. Otherwise it is a repeat.
            if lifecycle.level >= LEVEL_ISOLATION:
                id_ = id_in_queue(lifecycle.rows, queue, id_)
            if lifecycle.has_task(id_):
                continue

        key = change.key
        ordering_key = change.order
        encoded_template = encoded_templates.get((key, ordering_key))
        if encoded_template is None:
            template.payload = key
            template.order = ordering_key
            encoded_template = template.SerializeToString()
            encoded_templates[key, ordering_key] = encoded_template
        # Concatenating encoded protobuf fields gives a valid message.
        definition = field(_ID_TAG, id_.encode()) + encoded_template
        lifecycle.rows.put_large(TASKS + id_.encode(), definition)
        count += 1
        size += len(definition)

        if not ordering_key:
            unordered_ids.append(id_)
            continue
        if unordered_ids:
            lifecycle.ledger.enqueue_new(queue, unordered_ids, run_timeout_ms, now)
            unordered_ids = []
        lifecycle.enqueue_delivery(
            Delivery(queue=queue, item=id_, hold_ms=run_timeout_ms, order=ordering_key, at=now), now
        )

    lifecycle.ledger.enqueue_new(queue, unordered_ids, run_timeout_ms, now)
    lifecycle.ledger.totals.bytes += size + count * TASK_BYTES
    lifecycle.ledger.queues[queue].submitted += count

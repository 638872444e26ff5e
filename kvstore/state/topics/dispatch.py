"""Applies the leader's dispatch commands, which create a task for each change that a consumer group subscribes to."""

from typing import Final

from kvstore.mvcc.encoding import field
from kvstore.pb.tasks_pb2 import Delivery, Task, TasksFeed
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, advance_offset

_ID_TAG: Final = b"\x0a"  # of Task.id, which is the first field


def dispatch(tasks: Lifecycle, command: TasksFeed, now: int) -> None:
    """Advance a consumer group's offset, and turn the changes up to there into tasks. Raises KvError."""
    # Clearing, deferred keys and the definitions of ordered subscriptions exist from LEVEL_DELIVERY on.
    source = tasks.ledger.subscriptions.get(command.queue) if tasks.has_delivery else None
    if source is not None:
        is_closed = source.is_ordered or tasks.ledger.queues[command.queue].row.clearing != ""
        # `deferrals` is the version of the list of deferred keys, whose messages the leader has put off until later.
        if is_closed or source.deferrals != command.deferrals:
            raise OFFSET_ADVANCED.fresh()

    template = advance_offset(tasks.ledger, command)
    if source is not None and command.HasField("deferred"):
        del source.deferred[:]
        source.deferred.extend(command.deferred.keys)
        source.deferrals += 1
    _create_messages(tasks, command, template, now)


def _create_messages(tasks: Lifecycle, command: TasksFeed, template: Task, now: int) -> None:
    """Create a task for each change. This is faster than `create_all`, since the tasks share their options."""
    queue = command.queue
    run_timeout_ms = template.run_timeout_ms
    id_prefix = template.id
    template.id = ""
    encoded_templates: dict[tuple[bytes, bytes], bytes] = {}  # the tasks without their ids, by key and ordering key
    unordered: list[str] = []  # consecutive messages without an ordering key, which are offered together
    count = 0
    size = 0

    for change in command.changes:
        offset = change.place
        id_ = f"{id_prefix}{offset.revision}.{offset.sub}"
        if tasks.is_known(id_):
            # If the id belongs to a task of another queue, the message gets another id. Otherwise it is a repeat.
            if tasks.has_isolation:
                id_ = id_in_queue(tasks.rows, queue, id_)
            if tasks.is_known(id_):
                continue

        key = change.key
        order = change.order
        without_id = encoded_templates.get((key, order))
        if without_id is None:
            template.payload = key
            template.order = order
            without_id = template.SerializeToString()
            encoded_templates[key, order] = without_id
        # Concatenating encoded protobuf fields gives a valid message.
        definition = field(_ID_TAG, id_.encode()) + without_id
        tasks.rows.put_large(TASKS + id_.encode(), definition)
        count += 1
        size += len(definition)

        if not order:
            unordered.append(id_)
            continue
        if unordered:
            tasks.ledger.enqueue_new(queue, unordered, run_timeout_ms, now)
            unordered = []
        tasks.enter(Delivery(queue=queue, item=id_, hold_ms=run_timeout_ms, order=order, at=now), now)

    tasks.ledger.enqueue_new(queue, unordered, run_timeout_ms, now)
    tasks.ledger.totals.bytes += size + count * TASK_BYTES
    tasks.ledger.queues[queue].submitted += count

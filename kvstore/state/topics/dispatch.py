"""Applies the leader's dispatch commands, which create a task for each change that a consumer group subscribes to."""

from kvstore.mvcc.encoding import field
from kvstore.pb.tasks_pb2 import Delivery, TasksFeed
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, advance_offset
from kvstore.state.tasks.tables.index import TASK_BYTES


def dispatch(tasks: Lifecycle, found: TasksFeed, now: int) -> None:
    """Turn a subscription's changes into tasks. This is faster than `create_all`, since they share their options."""
    source = tasks.ledger.sources.get(found.queue)
    # Older members do not make these checks, so skip them below LEVEL_DELIVERY to keep all members in agreement.
    if source is not None and tasks.has_delivery:
        is_closed = source.is_ordered or tasks.ledger.queues[found.queue].row.clearing
        if is_closed or source.deferrals != found.deferrals:
            raise OFFSET_ADVANCED.fresh()
    task = advance_offset(tasks.ledger, found)
    if source is not None and tasks.has_delivery and found.HasField("deferred"):
        del source.deferred[:]
        source.deferred.extend(found.deferred.keys)
        source.deferrals += 1
    prefix = task.id
    hold_ms = task.run_timeout_ms
    task.id = ""
    # Cache of encoded tasks (without the id field), by key and ordering key
    encoded: dict[tuple[bytes, bytes], bytes] = {}
    unordered: list[str] = []  # consecutive messages without an ordering key, which are offered together
    count = size = 0
    for change in found.changes:
        offset = change.place
        key = change.key
        order = change.order
        id_ = f"{prefix}{offset.revision}.{offset.sub}"
        if tasks.is_known(id_):
            id_ = id_in_queue(tasks.rows, found.queue, id_) if tasks.has_isolation else id_
            if tasks.is_known(id_):
                continue
        rest = encoded.get((key, order))
        if rest is None:
            task.payload = key
            task.order = order
            rest = encoded[key, order] = task.SerializeToString()
        definition = field(b"\x0a", id_.encode()) + rest  # Task.id is the first field
        tasks.rows.put_large(TASKS + id_.encode(), definition)
        count = count + 1
        size = size + len(definition)
        if not order:
            unordered.append(id_)
            continue
        if unordered:
            tasks.ledger.offer_new(found.queue, unordered, hold_ms, now)
            unordered = []
        tasks.enter(Delivery(queue=found.queue, item=id_, hold_ms=hold_ms, order=order, at=now), now)
    tasks.ledger.offer_new(found.queue, unordered, hold_ms, now)
    tasks.ledger.totals.bytes += size + count * TASK_BYTES
    tasks.ledger.queues[found.queue].submitted += count

"""A fast way to enqueue many similar tasks, such as the messages of a consumer group.

Parsing a protobuf is much faster than setting its fields one by one. So the Delivery of a task that can start at once
is put together from encoded fields, of which most are shared:

    queue            the same for all tasks
    task_id          differs for each task
    attempt          always 1
    number           the fencing token
    further fields   the same for all tasks of one worker
"""

from typing import Final

from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import set_worker
from kvstore.queues.state.tasks.ledger.queue_state import Queue
from kvstore.store.state.mvcc.encoding import field
from raft.varint import varint

_TASK_ID_TAG: Final = b"\x12"  # the protobuf tag of Delivery.task_id
_FIRST_ATTEMPT: Final = b"\x20\x01"  # Delivery.attempt = 1
_NUMBER_TAG: Final = b"\x28"  # the protobuf tag of Delivery.number


def enqueue_new(ledger: Ledger, name: str, task_ids: list[str], run_timeout_ms: int, now: int) -> None:
    """Enqueue new tasks whose only option is a run timeout. This is a faster equivalent of calling `enqueue`."""
    queue = ledger.mark_edited(name)  # returns the queue, which it creates if necessary
    has_limits = bool(queue.row.rate or queue.row.concurrency)
    can_start_at_once = not has_limits and not queue.row.waiting and queue.is_open(now)
    assigned = 0
    if can_start_at_once:
        assigned = _assign_new(ledger, queue, task_ids, run_timeout_ms, now)
    for task_id in task_ids[assigned:]:
        ledger.enqueue(Delivery(queue=name, task_id=task_id, run_timeout_ms=run_timeout_ms), now)


def _assign_new(ledger: Ledger, queue: Queue, task_ids: list[str], run_timeout_ms: int, now: int) -> int:
    """Assign new tasks while workers have capacity, and return how many were assigned."""
    queue_field = Delivery(queue=queue.name).SerializeToString()
    token = ledger.totals.number  # the last value of the ledger's counter, which is written back below
    count = 0
    trailing_fields: dict[int, bytes] = {}  # by worker: the encoded fields after `number`
    for task_id in task_ids:
        worker = queue.next_worker(ledger.workers)
        if worker is None:
            break
        # There are limits on the assignments of one log entry, and on the running tasks of the cluster.
        if not ledger.starts_left or not ledger.is_within_running_limit(queue):
            break
        if worker.id not in trailing_fields:
            trailing = Delivery(run_timeout_ms=run_timeout_ms, since=now)
            set_worker(trailing, worker, now)
            trailing_fields[worker.id] = trailing.SerializeToString()

        # Use up two numbers, as `enqueue` does: one for the rank in the queue, and one for the fencing token.
        token += 2
        count += 1
        encoded_id = task_id.encode()
        encoded = b"".join(
            [
                queue_field,
                field(_TASK_ID_TAG, encoded_id),
                _FIRST_ATTEMPT,
                _NUMBER_TAG,
                varint(token),
                trailing_fields[worker.id],
            ]
        )
        ledger.record_assignment(Delivery.FromString(encoded), encoded, encoded_id, token, queue, worker)
    if count:
        ledger.totals.number = token
        queue.row.served = token  # its latest assignment, by which queues take turns
    return count

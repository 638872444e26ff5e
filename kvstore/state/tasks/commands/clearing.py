"""Removes the unfinished messages from a subscription's queue after a seek or a deletion. Dead letters stay.

The queue may hold more messages than one entry may remove, so a timer continues the work, even if the leader changes.
Until the work is complete, `LedgerQueue.clearing` is set, and the queue neither assigns nor accepts messages.
"""

from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import message_prefixes
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.state.tasks.ledger.assignment import DELIVERIES
from kvstore.state.tasks.ledger.queue_state import Queue
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.tables.index import TASK_BYTES
from kvstore.state.tasks.timer_rows import CLEAR, STEP_BYTES

STEP_MAX: Final = 1000  # messages that one step removes or examines
_BEGINNING: Final = "\0"  # sorts before every task id


def begin_clearing(tasks: Lifecycle, name: str, now: int) -> None:
    tasks.ledger.touch(name).clearing = _BEGINNING
    continue_clearing(tasks, name, now)


def continue_clearing(tasks: Lifecycle, name: str, now: int) -> None:
    """Remove the next batch of messages. Running messages go first, so that consumers cannot complete them."""
    ledger = tasks.ledger
    # A message that finished earlier in this entry may have a successor. Enqueue it now, so that it is cleared too.
    tasks.match(now)
    queue = ledger.queues.get(name)
    if queue is None or not queue.row.clearing:
        return
    row = ledger.touch(name)
    left = STEP_MAX
    for token in sorted([token for token, held in ledger.held.items() if held.queue == name])[:left]:
        tasks.cancelled.append((ledger.held[token].holder, token))
        _remove(tasks, ledger.settle(token), now)
        left -= 1
    is_searched = False
    while left > 0 and (row.waiting or (row.delayed and not is_searched)):
        if row.waiting:
            delivery = ledger.first_waiting(queue)
            ledger.withdraw(delivery)
            _remove(tasks, delivery, now)
            left -= 1
        else:
            examined = _remove_delayed(tasks, queue, left, now)
            left = left - examined
            is_searched = not examined
    tasks.rows.large_bytes += STEP_BYTES * (STEP_MAX - left)
    if queue.running or row.waiting or (row.delayed and not is_searched):
        tasks.set_timer(now, CLEAR, name)
        return
    row.clearing = ""
    source = ledger.sources.get(name)
    if source is not None and not source.is_ordered:
        # The dispatcher's proposals were refused during clearing, so change the subscription id to restart it.
        source.id = ledger.next_number()
        ledger.changed_sources.add(name)


def _remove_delayed(tasks: Lifecycle, queue: Queue, count: int, now: int) -> int:
    """Scan the next task ids for delayed messages and remove them. Returns how many ids were examined.

    A scan is needed because delayed messages are indexed only by their timers.
    """
    for prefix in sorted([one.encode() for one in message_prefixes(queue.name.removeprefix(SUBSCRIPTION_QUEUE))]):
        low = max(queue.row.clearing.encode(), prefix)
        high = prefix + b"\xff"
        rows = tasks.rows.scan(DELIVERIES + low, DELIVERIES + high, count) if low < high else []
        for _, value in rows:
            delivery = Delivery.FromString(value)
            queue.row.clearing = delivery.item + "\0"
            if delivery.queue == queue.name and delivery.at and not delivery.is_behind:
                tasks.ledger.withdraw(delivery)
                _remove(tasks, delivery, now)
        if rows:
            return len(rows)
    return 0


def _remove(tasks: Lifecycle, delivery: Delivery, now: int) -> None:
    """Delete a dequeued message. Enqueue the next message with the same ordering key, so that it is cleared too."""
    ledger = tasks.ledger
    ledger.totals.bytes -= tasks.rows.delete_large(TASKS + delivery.item.encode()) + TASK_BYTES + delivery.error_bytes
    tasks.ended.append(delivery.item)
    following = ledger.next_turn(delivery) if delivery.order else None
    if following is not None:
        following.at = 0
        ledger.offer(following, now)

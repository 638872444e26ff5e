"""Removes the unfinished messages from a subscription's queue after a seek or a deletion. Dead letters stay.

The queue may hold more messages than one entry may remove, so a timer continues the work, even if the leader changes.
Until the work is complete, `LedgerQueue.clearing` is set, and the queue neither assigns nor accepts messages.

The value of `clearing` is a cursor: the task id at which the search for delayed messages continues.
"""

from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import message_prefixes
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.state.tasks.ledger.assignment import DELIVERIES, Ledger
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.ledger.queue_state import Queue
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.timer_rows import CLEAR, STEP_BYTES

STEP_MAX: Final = 1000  # messages that one step removes or examines
_BEGINNING: Final = "\0"  # sorts before every task id
_NOT_CLEARING: Final = ""


def begin_clearing(tasks: Lifecycle, name: str, now: int) -> None:
    tasks.ledger.edit_queue(name).clearing = _BEGINNING
    continue_clearing(tasks, name, now)


def continue_clearing(tasks: Lifecycle, name: str, now: int) -> None:
    """Remove the next batch of messages. Running messages go first, so that consumers cannot complete them."""
    ledger = tasks.ledger
    # A message that finished earlier in this entry may have a successor. Enqueue it now, so that it is cleared too.
    tasks.match(now)
    queue = ledger.queues.get(name)
    if queue is None or not queue.row.clearing:
        return

    row = ledger.edit_queue(name)
    messages_left = STEP_MAX - _remove_running(tasks, name, now)
    has_scanned_all = False
    while messages_left > 0:
        if row.waiting:
            delivery = ledger.first_waiting(queue)
            ledger.withdraw(delivery)
            _remove(tasks, delivery, now)
            messages_left -= 1
        elif row.delayed and not has_scanned_all:
            examined = _remove_delayed(tasks, queue, messages_left, now)
            messages_left -= examined
            has_scanned_all = examined == 0
        else:
            break
    # Charge this work to the counter that limits how many timers one request fires.
    tasks.rows.large_bytes += STEP_BYTES * (STEP_MAX - messages_left)

    has_delayed = row.delayed > 0 and not has_scanned_all
    if queue.running or row.waiting or has_delayed:
        tasks.set_timer(now, CLEAR, name)
    else:
        row.clearing = _NOT_CLEARING
        _restart_dispatcher(ledger, name)


def _restart_dispatcher(ledger: Ledger, name: str) -> None:
    source = ledger.subscriptions.get(name)
    if source is not None and not source.is_ordered:
        # The dispatcher's proposals were refused during clearing, so change the subscription id to restart it.
        source.id = ledger.next_number()
        ledger.changed_subscriptions.add(name)


def _remove_running(tasks: Lifecycle, name: str, now: int) -> int:
    """Take up to STEP_MAX messages from their consumers and remove them. Returns how many."""
    ledger = tasks.ledger
    running = [token for token, delivery in ledger.running.items() if delivery.queue == name]
    tokens = sorted(running)[:STEP_MAX]
    for token in tokens:
        tasks.cancelled.append((ledger.running[token].holder, token))
        _remove(tasks, ledger.unassign(token), now)
    return len(tokens)


def _remove_delayed(tasks: Lifecycle, queue: Queue, count: int, now: int) -> int:
    """Scan the next task ids for delayed messages and remove them. Returns how many ids were examined.

    A scan is needed because delayed messages are indexed only by their timers.
    """
    subscription = queue.name.removeprefix(SUBSCRIPTION_QUEUE)
    for prefix in sorted(map(str.encode, message_prefixes(subscription))):
        low = max(queue.row.clearing.encode(), prefix)
        high = prefix + b"\xff"
        if low >= high:
            continue
        rows = tasks.rows.scan(DELIVERIES + low, DELIVERIES + high, count)
        for _, value in rows:
            delivery = Delivery.FromString(value)
            queue.row.clearing = delivery.item + "\0"  # the lowest id after this one
            is_delayed = delivery.at != 0 and not delivery.is_behind
            if is_delayed and delivery.queue == queue.name:
                tasks.ledger.withdraw(delivery)
                _remove(tasks, delivery, now)
        if rows:
            return len(rows)
    return 0


def _remove(tasks: Lifecycle, delivery: Delivery, now: int) -> None:
    """Delete a dequeued message. Enqueue the next message with the same ordering key, so that it is cleared too."""
    ledger = tasks.ledger
    size = tasks.rows.delete_large(TASKS + delivery.item.encode())
    ledger.totals.bytes -= size + TASK_BYTES + delivery.error_bytes
    tasks.ended.append(delivery.item)
    if not delivery.order:
        return
    following = ledger.pass_to_successor(delivery)
    if following is not None:
        following.at = 0  # without a delay
        ledger.enqueue(following, now)

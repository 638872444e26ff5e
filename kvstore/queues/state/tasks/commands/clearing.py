"""Removes the unfinished messages from a subscription's queue after a seek or a deletion. Dead letters stay.

The queue may hold more messages than one log entry may remove. So each *step* examines at most STEP_MAX messages, and
sets a timer for the next step. Until the last step, the queue neither assigns nor accepts messages.

Running and waiting messages can be looked up by their queue. Delayed messages cannot, so they are found by scanning the
ids of the subscription's tasks. The queue's stored field `clearing` is the id at which that scan continues.
"""

from typing import Final

from kvstore.common.queues.task_rules import message_prefixes
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.ledger.ordering import pass_to_successor
from kvstore.queues.state.tasks.ledger.queue_state import Queue
from kvstore.queues.state.tasks.ledger.state import DELIVERIES
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.tables.message_copies import delete_copy
from kvstore.queues.state.tasks.timer_rows import CLEAR, STEP_BYTES

STEP_MAX: Final = 1000  # messages that one step removes or examines

# Special values of `clearing`.
_BEFORE_ALL_IDS: Final = "\0"
_NOT_CLEARING: Final = ""


def begin_clearing(lifecycle: Lifecycle, queue_name: str, now: int) -> None:
    lifecycle.ledger.edit_queue(queue_name).clearing = _BEFORE_ALL_IDS
    continue_clearing(lifecycle, queue_name, now)


def continue_clearing(lifecycle: Lifecycle, queue_name: str, now: int) -> None:
    """Run one step. Running messages are removed first, so that their consumers cannot complete them."""
    ledger = lifecycle.ledger
    # If a message has finished earlier in this entry, the next message with its ordering key is not enqueued yet.
    # This call enqueues that message, so that the step finds it.
    lifecycle.assign_waiting(now)
    queue = ledger.queues.get(queue_name)
    if queue is None or queue.row.clearing == _NOT_CLEARING:
        return

    stored_queue = ledger.edit_queue(queue_name)
    running_count = _remove_running(lifecycle, queue_name, now)
    queued_count, has_more_queued = _remove_queued(lifecycle, queue, STEP_MAX - running_count, now)
    lifecycle.rows.charge_work(STEP_BYTES * (running_count + queued_count))

    if queue.running or has_more_queued:
        lifecycle.set_timer(now, CLEAR, queue_name)
    else:
        stored_queue.clearing = _NOT_CLEARING
        _restart_dispatcher(ledger, queue_name)


def _restart_dispatcher(ledger: Ledger, queue_name: str) -> None:
    """Make the leader fill a consumer group's queue again. Its proposals were refused during the clearing."""
    subscription = ledger.subscriptions.get(queue_name)
    if subscription is not None and not subscription.is_ordered:
        subscription.id = ledger.next_number()  # the leader starts a new dispatcher for each new id
        ledger.changed_subscriptions.add(queue_name)


def _remove_running(lifecycle: Lifecycle, queue_name: str, now: int) -> int:
    """Take up to STEP_MAX messages from their consumers and remove them. Returns how many."""
    ledger = lifecycle.ledger
    fencing_tokens = [token for token, attempt in ledger.running.items() if attempt.queue == queue_name]
    oldest_tokens = sorted(fencing_tokens)[:STEP_MAX]
    for token in oldest_tokens:
        lifecycle.ask_worker_to_stop(ledger.running[token])
        _delete_message(lifecycle, ledger.unassign(token), now)
    return len(oldest_tokens)


def _remove_queued(lifecycle: Lifecycle, queue: Queue, limit: int, now: int) -> tuple[int, bool]:
    """Remove waiting and delayed messages. Returns how many were examined, and whether another step is needed.

    One loop handles both kinds, because deleting a delayed message can turn its successor into a waiting message.
    """
    examined_count = 0
    while queue.row.waiting or queue.row.delayed:
        if examined_count >= limit:
            return examined_count, True
        if queue.row.waiting:
            message = lifecycle.ledger.first_waiting(queue)
            lifecycle.ledger.withdraw(message)
            _delete_message(lifecycle, message, now)
            examined_count += 1
        else:
            page = _next_page(lifecycle, queue, limit - examined_count)
            if not page:
                break
            _remove_delayed(lifecycle, queue, page, now)
            examined_count += len(page)
    return examined_count, False


def _next_page(lifecycle: Lifecycle, queue: Queue, limit: int) -> list[Delivery]:
    """Return the next unfinished tasks whose ids have the subscription's prefixes. Some may be in other queues."""
    subscription_name = queue.name.removeprefix(SUBSCRIPTION_QUEUE)
    cursor = queue.row.clearing.encode()
    for id_prefix in sorted(map(str.encode, message_prefixes(subscription_name))):
        low = max(cursor, id_prefix)
        high = id_prefix + b"\xff"
        if low >= high:
            continue  # the scan has passed all ids with this prefix
        page = lifecycle.rows.scan(DELIVERIES + low, DELIVERIES + high, limit)
        if page:
            return [Delivery.FromString(encoded) for _, encoded in page]
    return []


def _remove_delayed(lifecycle: Lifecycle, queue: Queue, page: list[Delivery], now: int) -> None:
    """Remove the queue's delayed messages among a page of the scan, and move the scan past that page."""
    for message in page:
        task_id = message.task_id
        queue.row.clearing = task_id + "\0"  # the lowest id after this one
        waits_for_predecessor = message.is_behind
        is_delayed = message.due_time != NO_DELAY and not waits_for_predecessor
        if is_delayed and message.queue == queue.name:
            lifecycle.ledger.withdraw(message)
            _delete_message(lifecycle, message, now)


def _delete_message(lifecycle: Lifecycle, message: Delivery, now: int) -> None:
    """Delete a dequeued message. Enqueue the next message with the same ordering key, so that it is cleared too."""
    ledger = lifecycle.ledger
    task_id = message.task_id
    definition_bytes = lifecycle.rows.delete_large(TASKS + task_id.encode())
    ledger.totals.bytes -= definition_bytes + TASK_BYTES + message.error_bytes
    delete_copy(lifecycle.rows, ledger, message.queue, task_id)
    lifecycle.finished_ids.append(task_id)

    ordering_key = message.order
    if not ordering_key:
        return
    successor = pass_to_successor(ledger, message)
    if successor is not None:
        successor.due_time = NO_DELAY
        ledger.enqueue(successor, now)

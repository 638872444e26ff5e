"""Metrics of task queues and subscriptions. The cost of collecting them does not depend on the number of tasks."""

from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.operations.gateway.metrics.families import Metric, counters, gauges
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.timer_rows import SECOND

PART_QUEUES: Final = 128  # the number of queues or subscriptions whose metrics are built without a pause


def queue_metrics_in_parts(ledger: Ledger, now: int, subscriptions: Sequence[Subscription]) -> Iterable[Metric]:
    """Yield the metrics of a few queues or subscriptions at a time, so that the caller can pause in between."""
    names = sorted(ledger.queues)
    # There is always at least one part, so that the metrics are declared even without samples.
    for start in range(0, max(len(names), 1), PART_QUEUES):
        # Build the whole part before yielding, because the ledger may change while the caller pauses.
        yield from list(task_metrics(ledger, now, names[start : start + PART_QUEUES]))
    for start in range(0, max(len(subscriptions), 1), PART_QUEUES):
        yield from subscription_metrics(subscriptions[start : start + PART_QUEUES])


def task_metrics(ledger: Ledger, now: int, names: Sequence[str] | None = None) -> Iterable[Metric]:
    """Yield the queue metrics. Gauges show replicated state, and counters count what this member has applied."""
    queues = ledger.queues
    if names is not None:
        queues = {name: queues[name] for name in names if name in queues}
    sources = [ledger.subscriptions[name] for name in queues if name in ledger.subscriptions]

    tasks: dict[tuple[str, str], float] = {}
    for name, queue in queues.items():
        tasks[name, "waiting"] = queue.waiting_count
        tasks[name, "delayed"] = queue.row.delayed
        tasks[name, "running"] = queue.running
        tasks[name, "dead"] = queue.row.dead
    yield gauges(
        "kvstore_tasks",
        "Number of tasks by queue and state: waiting, delayed, running or dead (dead-lettered).",
        ("queue", "state"),
        tasks,
    )
    yield gauges(
        "kvstore_tasks_behind_key",
        "Number of waiting tasks whose key is at its limit, or that are behind another task with their key.",
        ("queue",),
        {(name,): queue.row.behind for name, queue in queues.items()},
    )

    waits = {}
    for name, queue in queues.items():
        since = ledger.waiting_since(queue)  # 0 if no task is waiting
        waits[(name,)] = max(0, now - since) / SECOND if since else 0.0
    yield gauges("kvstore_task_wait_seconds", "Seconds that the queue's next task has been waiting.", ("queue",), waits)

    workers = {(name,): queue.worker_count for name, queue in queues.items()}
    yield gauges("kvstore_task_workers", "Number of workers that take tasks from the queue.", ("queue",), workers)
    yield counters(
        "kvstore_subscription_gaps_total",
        "Times that unread messages of the subscription were pruned. All members report the same value.",
        ("subscription",),
        {(source.name,): source.gaps for source in sources},
    )

    submitted = {(name,): queue.submitted for name, queue in queues.items()}
    yield counters("kvstore_tasks_submitted_total", "Tasks submitted.", ("queue",), submitted)
    completed = {(name,): queue.completed for name, queue in queues.items()}
    yield counters("kvstore_tasks_completed_total", "Tasks completed.", ("queue",), completed)
    failed = {(name,): queue.failed for name, queue in queues.items()}
    yield counters("kvstore_task_attempts_failed_total", "Failed task attempts.", ("queue",), failed)


def subscription_metrics(subscriptions: Sequence[Subscription]) -> Iterable[Metric]:
    """Yield the metrics of ordered subscriptions and consumer groups.

    The lag of a subscription is omitted if its key range is unknown.
    """
    lags = {}
    is_partial = {}
    consumers = {}
    for subscription in subscriptions:
        kind = "ordered" if subscription.is_ordered else "group"
        series = (subscription.name, kind)
        queue = subscription.queue
        consumers[series] = queue.workers
        if subscription.key:
            lags[series] = subscription.unread + queue.waiting + queue.delayed + queue.running
            is_partial[series] = subscription.has_more_unread

    labels = ("subscription", "kind")
    yield gauges(
        "kvstore_subscription_lag",
        "Number of messages that the subscription has not acknowledged. See `kvstore_subscription_lag_partial`.",
        labels,
        lags,
    )
    yield gauges(
        "kvstore_subscription_lag_partial",
        "1 if the lag is only a lower bound, because its count has stopped at 10,000 or run out of time.",
        labels,
        is_partial,
    )
    yield gauges(
        "kvstore_subscription_consumers",
        "Number of the subscription's consumers, including those on standby.",
        labels,
        consumers,
    )

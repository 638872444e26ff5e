"""Metrics of task queues and subscriptions. The cost of collecting them does not depend on the number of tasks."""

from collections.abc import Iterable, Sequence
from typing import Final

from prometheus_client.metrics_core import Metric

from kvstore.gateway.metrics.families import counters, gauges
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.timer_rows import SECOND

PART_QUEUES: Final = 128


def queue_metrics_in_parts(ledger: Ledger, now: int, subscriptions: Sequence[Subscription]) -> Iterable[Metric]:
    """Yield the metrics of a few queues or subscriptions at a time, so that the caller can pause in between."""
    names = sorted(ledger.queues)
    for at in range(0, max(len(names), 1), PART_QUEUES):
        yield from list(task_metrics(ledger, now, names[at : at + PART_QUEUES]))  # a pause may change the ledger
    for at in range(0, max(len(subscriptions), 1), PART_QUEUES):
        yield from subscription_metrics(subscriptions[at : at + PART_QUEUES])


def task_metrics(ledger: Ledger, now: int, names: Sequence[str] | None = None) -> Iterable[Metric]:
    """Yield the queue metrics. Gauges show replicated state, and counters count what this member has applied."""
    queues = ledger.queues if names is None else {name: ledger.queues[name] for name in names if name in ledger.queues}
    sources = [ledger.sources[name] for name in queues if name in ledger.sources]
    tasks: dict[tuple[str, str], float] = {}
    for name, queue in queues.items():
        tasks[name, "waiting"] = queue.row.waiting + queue.row.behind
        tasks[name, "delayed"] = queue.row.delayed
        tasks[name, "running"] = queue.running
        tasks[name, "dead"] = queue.row.dead
    yield gauges(
        "kvstore_tasks",
        "Number of tasks by queue and state: waiting, delayed, running or dead (dead-lettered).",
        ("queue", "state"),
        tasks,
    )
    since = {(name,): ledger.next_since(queue) for name, queue in queues.items()}
    waits = {queue: max(0, now - at) / SECOND if at else 0.0 for queue, at in since.items()}
    yield gauges("kvstore_task_wait_seconds", "Seconds that the queue's next task has been waiting.", ("queue",), waits)
    workers = {(name,): queue.listeners for name, queue in queues.items()}
    yield gauges("kvstore_task_workers", "Number of workers that take tasks from the queue.", ("queue",), workers)
    yield counters(
        "kvstore_subscription_gaps_total",
        "Times that unread messages of the subscription were pruned. All members report the same value.",
        ("subscription",),
        {(source.name,): source.gaps for source in sources},
    )
    for metric, text, counted in (
        ("tasks_submitted", "Tasks submitted.", {(name,): queue.submitted for name, queue in queues.items()}),
        ("tasks_completed", "Tasks completed.", {(name,): queue.completed for name, queue in queues.items()}),
        ("task_attempts_failed", "Failed task attempts.", {(name,): queue.failed for name, queue in queues.items()}),
    ):
        yield counters(f"kvstore_{metric}_total", text, ("queue",), counted)


def subscription_metrics(measured: Sequence[Subscription]) -> Iterable[Metric]:
    """Yield the metrics of both kinds of subscription. The lag is omitted if the key range is unknown."""
    labels = ("subscription", "kind")
    found = {(one.name, "ordered" if one.is_ordered else "group"): one for one in measured}
    yield gauges(
        "kvstore_subscription_lag",
        "Number of messages that the subscription has not acknowledged. See `kvstore_subscription_lag_partial`.",
        labels,
        {
            at: one.unread + one.queue.waiting + one.queue.delayed + one.queue.running
            for at, one in found.items()
            if one.key
        },
    )
    yield gauges(
        "kvstore_subscription_lag_partial",
        "1 if the lag is only a lower bound, because its count has stopped at 10,000 or run out of time.",
        labels,
        {at: one.has_more_unread for at, one in found.items() if one.key},
    )
    yield gauges(
        "kvstore_subscription_consumers",
        "Number of the subscription's consumers, including those on standby.",
        labels,
        {at: one.queue.workers for at, one in found.items()},
    )

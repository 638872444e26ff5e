"""What waits, runs and has been done in the queues of tasks. It costs the same however many tasks there are."""

from collections.abc import Iterable

from prometheus_client.metrics_core import Metric

from kvstore.gateway.families import counters, gauges
from kvstore.state.queues.ledger import SECOND, Ledger


def task_metrics(ledger: Ledger, now: int) -> Iterable[Metric]:
    """All members tell the same numbers of tasks and workers; each counts what it has applied itself."""
    queues = ledger.queues
    tasks: dict[tuple[str, str], float] = {}
    for name, queue in queues.items():
        tasks[name, "waiting"] = queue.row.waiting + queue.row.behind
        tasks[name, "delayed"] = queue.row.delayed
        tasks[name, "running"] = queue.running
        tasks[name, "dead"] = queue.row.dead
    yield gauges("kvstore_tasks", "Tasks that wait, run or are dead.", ("queue", "state"), tasks)
    since = {(name,): ledger.next_since(queue) for name, queue in queues.items()}
    waits = {queue: max(0, now - at) / SECOND if at else 0.0 for queue, at in since.items()}
    yield gauges("kvstore_task_wait_seconds", "How long the next task of a queue has waited.", ("queue",), waits)
    workers = {(name,): queue.listeners for name, queue in queues.items()}
    yield gauges("kvstore_task_workers", "Workers that take tasks from a queue.", ("queue",), workers)
    for metric, text, counted in (
        ("tasks_submitted", "Tasks that were made.", {(name,): queue.submitted for name, queue in queues.items()}),
        ("tasks_completed", "Tasks that were done.", {(name,): queue.completed for name, queue in queues.items()}),
        ("task_attempts_failed", "Attempts that failed.", {(name,): queue.failed for name, queue in queues.items()}),
    ):
        yield counters(f"kvstore_{metric}_total", text, ("queue",), counted)

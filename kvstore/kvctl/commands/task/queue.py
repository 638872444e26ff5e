"""`kvctl task queue`."""

from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.kvctl.commands.task.output import show_record
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, joined, size
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client.tasks import QueueInfo


QUEUE_TITLES: Final = (
    "QUEUE",
    "WAITING",
    "DELAYED",
    "RUNNING",
    "DEAD-LETTERED",
    "WORKERS",
    "CONCURRENCY",
    "RATE",
    "PAUSED",
    "STORED",
)


async def task_queue(
    context: Context,
    name: Annotated[str, typer.Argument(help="The queue. Default: all queues.", show_default=False)] = "",
    paused: Annotated[
        bool | None, typer.Option("--pause/--resume", help="Pause or resume assigning the queue's tasks to workers.")
    ] = None,
    concurrency: Annotated[
        int | None, typer.Option(min=0, help="Maximum number of running tasks; 0 means no limit.")
    ] = None,
    rate: Annotated[
        float | None, typer.Option(min=0, help="Maximum number of tasks started per second; 0 means no limit.")
    ] = None,
    key_concurrency: Annotated[
        int | None,
        typer.Option(min=0, help="Maximum number of started and unfinished tasks of one key; 0 means no limit."),
    ] = None,
) -> None:
    """Print task and worker counts per queue, or change a queue's limits.

    Limits that are not given stay unchanged. Suspended workflow runs count as delayed. In output for scripts, "dead"
    counts the dead letters.

    Examples:

    kvctl task queue -w table

    kvctl task queue images --concurrency 4 --rate 10

    kvctl task queue images --pause
    """
    has_limits = any(limit is not None for limit in (paused, concurrency, rate, key_concurrency))
    if has_limits:
        if not name:
            raise usage("task queue: name the queue whose limits you want to change")
        await context.client.tasks.set_queue(
            name, paused=paused, concurrency=concurrency, rate=rate, key_concurrency=key_concurrency
        )

    queues = list(await context.client.tasks.queues(with_finished=context.is_for_people))
    if name:
        queues = [queue for queue in queues if queue.name == name]
        if not queues and not has_limits:
            raise Failure(f"there is no queue {name!r}: it has no tasks and no workers")

    for queue in queues:
        show_record(context, queue, _queue_line(queue))
    show_table(context, QUEUE_TITLES, map(_queue_row, queues))


def _queue_row(queue: QueueInfo) -> tuple[object, ...]:
    counts = (queue.waiting, queue.delayed, queue.running, queue.dead, queue.workers)
    concurrency: int | str = queue.concurrency or ""
    if queue.key_concurrency:
        concurrency = joined(", ", str(concurrency), f"{queue.key_concurrency} per key")
    rate = f"{queue.rate:g}" if queue.rate else ""
    stored = size(queue.stored_bytes) if queue.stored_bytes else ""
    return escaped(queue.name), *counts, concurrency, rate, queue.paused, stored


def _queue_line(queue: QueueInfo) -> str:
    parts = [
        f"{queue.waiting} waiting, {queue.delayed} delayed, {queue.running} running, {queue.dead} dead",
        f"{queue.workers} workers",
    ]
    if queue.concurrency:
        parts.append(f"at most {queue.concurrency} at once")
    if queue.key_concurrency:
        parts.append(f"at most {queue.key_concurrency} per key")
    if queue.rate:
        parts.append(f"at most {queue.rate:g} a second")
    if queue.paused:
        parts.append("paused")
    return f"{escaped(queue.name)}: {', '.join(parts)}"

"""`kvctl task queue` and `kvctl task schedule`."""

from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.commands.task.arguments import Workflow, parse_arguments
from kvstore.kvctl.commands.task.output import show_record
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, size, write_table
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client.tasks import QueueInfo, ScheduleInfo


QUEUE_TITLES: Final = (
    *("QUEUE", "WAITING", "DELAYED", "RUNNING", "DEAD-LETTERED", "WORKERS"),
    *("CONCURRENCY", "RATE", "PAUSED", "STORED"),
)
SCHEDULE_TITLES: Final = ("SCHEDULE", "WHEN", "TASK", "QUEUE", "NEXT", "LAST", "SKIPPED")


async def task_queue(
    session: Session,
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
) -> None:
    """Print task and worker counts per queue, or change a queue's limits.

    Limits that are not given stay unchanged. Suspended workflow runs count as delayed. In output for scripts, "dead"
    counts the dead letters.

    Examples:

    kvctl task queue -w table

    kvctl task queue images --concurrency 4 --rate 10

    kvctl task queue images --pause
    """
    has_limits = not (paused is None and concurrency is None and rate is None)
    if has_limits and not name:
        raise usage("task queue: name the queue whose limits you want to change")
    if has_limits:
        await session.client.tasks.set_queue(name, paused=paused, concurrency=concurrency, rate=rate)
    found = await session.client.tasks.queues(with_finished=session.is_for_people)
    queues = [queue for queue in found if name in ("", queue.name)]
    if name and not queues and not has_limits:
        raise Failure(f"there is no queue {name!r}: it has no tasks and no workers")
    for queue in queues:
        show_record(session, queue, _queue_line(queue, session.is_for_people))
    if session.write_out is WriteOut.TABLE:
        write_table(QUEUE_TITLES, [_queue_row(queue) for queue in queues])


def _queue_row(queue: "QueueInfo") -> tuple[object, ...]:
    counts = (queue.waiting, queue.delayed, queue.running, queue.dead, queue.workers)
    limits = queue.concurrency or "", f"{queue.rate:g}" if queue.rate else "", queue.paused
    return escaped(queue.name), *counts, *limits, size(queue.stored_bytes) if queue.stored_bytes else ""


def _queue_line(queue: "QueueInfo", is_for_people: bool) -> str:
    dead = "dead-lettered" if is_for_people else "dead"
    parts = [
        f"{queue.waiting} waiting, {queue.delayed} delayed, {queue.running} running, {queue.dead} {dead}",
        f"{queue.workers} workers",
    ]
    if queue.concurrency:
        parts.append(f"at most {queue.concurrency} at once")
    if queue.rate:
        parts.append(f"at most {queue.rate:g} a second")
    if queue.stored_bytes and is_for_people:
        parts.append(f"{size(queue.stored_bytes)} stored")
    if queue.paused:
        parts.append("paused")
    return f"{escaped(queue.name)}: {', '.join(parts)}"


async def task_schedule(
    session: Session,
    name: Annotated[
        str, typer.Argument(help="The schedule's name. Default: list all schedules.", show_default=False)
    ] = "",
    task: Annotated[str, typer.Argument(help="The name of the task function to run.", show_default=False)] = "",
    arguments: Annotated[
        list[str] | None, typer.Argument(help="The task's arguments, as for `task submit`.", show_default=False)
    ] = None,
    cron: Annotated[
        str, typer.Option(help="Cron expression (minute hour day month weekday), such as '0 3 * * MON-FRI'.")
    ] = "",
    every: Annotated[str, typer.Option(help="Fixed interval, such as 10m, instead of --cron.")] = "",
    time_zone: Annotated[
        str, typer.Option(help="The time zone of --cron, such as Europe/Berlin.", show_default="UTC")
    ] = "",
    queue: Annotated[
        str,
        typer.Option(
            help="The queue to submit the tasks to. It also selects among schedules with the same name.",
            show_default="default",
        ),
    ] = "",
    overlap: Annotated[
        bool, typer.Option("--overlap", help="Submit a task even if the previous one has not finished.")
    ] = False,
    paused: Annotated[
        bool, typer.Option("--pause", "--paused", help="Keep the schedule, but do not submit tasks.")
    ] = False,
    resume: Annotated[bool, typer.Option("--resume", help="Let a paused schedule submit tasks again.")] = False,
    delete: Annotated[
        bool, typer.Option("--delete", help="Delete the schedule. Tasks that it already submitted remain.")
    ] = False,
    workflow: Workflow = False,
) -> None:
    """Create, pause, resume, delete or list recurring tasks.

    Examples:

    kvctl task schedule

    kvctl task schedule nightly report '["sales"]' --cron "0 3 * * *" --time-zone Europe/Berlin

    kvctl task schedule nightly --pause

    kvctl task schedule nightly --delete
    """
    if not task and (cron or every or time_zone or (queue and not (paused or resume or delete)) or overlap or workflow):
        raise usage("task schedule: name the task to schedule")
    if paused + resume + delete > 1 or (delete and task):
        raise usage("task schedule: give only one of --pause, --resume and --delete, and no task with --delete")
    if not name and (paused or resume or delete):
        raise usage("task schedule: name the schedule")
    client = session.client
    if delete:
        await client.tasks.delete_schedule(name, queue=queue)
        return
    if task:
        from kvstore.tasks.function import make_task

        made = make_task(task, *parse_arguments("task schedule", arguments or []), {"queue": queue})
        made.is_workflow = workflow
        await client.tasks.set_schedule(
            name,
            made,
            cron=cron,
            every=seconds(every, "--every") if every else 0,
            time_zone=time_zone,
            paused=paused if paused or resume else None,
            may_overlap=overlap,
        )
    elif paused or resume:
        await client.tasks.pause_schedule(name, paused, queue=queue)
    found = await client.tasks.schedules(name=name)
    for schedule in found:
        show_record(session, schedule, "\t".join(_schedule_row(schedule)))
    if session.write_out is WriteOut.TABLE:
        write_table(SCHEDULE_TITLES, [_schedule_row(schedule) for schedule in found])


def _schedule_row(schedule: "ScheduleInfo") -> tuple[str, ...]:
    when = f"{schedule.cron} {schedule.time_zone}".strip() if schedule.cron else f"every {schedule.every:g}s"
    next_ = iso_time(schedule.next_ms * 10**6) if schedule.next_ms else "paused"
    names = [escaped(text) for text in (schedule.name, when, schedule.task, schedule.queue)]
    return (*names, next_, escaped(schedule.last_id), str(schedule.skipped))

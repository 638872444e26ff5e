"""`kvctl task schedule`: manage the schedules that submit a task by a cron expression or at a fixed interval."""

from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.commands.task.arguments import TaskKey, Workflow, parse_arguments
from kvstore.kvctl.commands.task.output import show_record
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import escaped
from kvstore.kvctl.tables import show_table
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client.tasks import ScheduleInfo

SCHEDULE_TITLES: Final = ("SCHEDULE", "WHEN", "TASK", "QUEUE", "NEXT", "LAST", "SKIPPED")
_NS_PER_MS: Final = 1_000_000


class _Definition(NamedTuple):
    """What a schedule runs and when, as given on the command line. An omitted option is empty or false."""

    task: str
    arguments: list[str]
    is_workflow: bool
    cron: str
    every: str
    time_zone: str
    may_overlap: bool
    key: str

    @property
    def has_options(self) -> bool:
        return any((self.cron, self.every, self.time_zone, self.may_overlap, self.is_workflow, self.key))


class _Actions(NamedTuple):
    """The flags --pause, --resume and --delete."""

    pause: bool
    resume: bool
    delete: bool

    @property
    def changes_pause(self) -> bool:
        return self.pause or self.resume

    def conflict(self, *, has_task: bool) -> bool:
        if self.delete:
            return self.changes_pause or has_task
        return self.pause and self.resume


async def task_schedule(
    context: Context,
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
    task_key: TaskKey = "",
) -> None:
    """Create, pause, resume, delete or list recurring tasks.

    Examples:

    kvctl task schedule

    kvctl task schedule nightly report '["sales"]' --cron "0 3 * * *" --time-zone Europe/Berlin

    kvctl task schedule nightly --pause

    kvctl task schedule nightly --delete
    """
    actions = _Actions(pause=paused, resume=resume, delete=delete)
    definition = _Definition(
        task=task,
        arguments=arguments or [],
        is_workflow=workflow,
        cron=cron,
        every=every,
        time_zone=time_zone,
        may_overlap=overlap,
        key=task_key,
    )
    _check_usage(name, queue, definition, actions)

    if delete:
        await context.client.tasks.delete_schedule(name, queue=queue)
        return
    if task:
        await _set_schedule(context, name, queue, definition, actions)
    elif actions.changes_pause:
        await context.client.tasks.pause_schedule(name, paused, queue=queue)
    await _print_schedules(context, name)


def _check_usage(name: str, queue: str, definition: _Definition, actions: _Actions) -> None:
    has_action = actions.changes_pause or actions.delete
    sets_queue = bool(queue) and not has_action  # with an action, --queue only selects the schedule
    needs_task = definition.has_options or sets_queue
    if needs_task and not definition.task:
        raise usage("task schedule: name the task to schedule")

    if actions.conflict(has_task=bool(definition.task)):
        raise usage("task schedule: give only one of --pause, --resume and --delete, and no task with --delete")

    if has_action and not name:
        raise usage("task schedule: name the schedule")


async def _set_schedule(context: Context, name: str, queue: str, definition: _Definition, actions: _Actions) -> None:
    from kvstore.tasks.function import make_task

    client = context.client
    positional, named = parse_arguments("task schedule", definition.arguments)
    template = make_task(definition.task, positional, named, {"queue": queue, "key": definition.key})
    template.is_workflow = definition.is_workflow
    await client.tasks.set_schedule(
        name,
        template,
        cron=definition.cron,
        every=seconds(definition.every, "--every") if definition.every else 0,
        time_zone=definition.time_zone,
        paused=actions.pause if actions.changes_pause else None,
        may_overlap=definition.may_overlap,
    )


async def _print_schedules(context: Context, name: str) -> None:
    schedules = await context.client.tasks.schedules(name=name)
    for schedule in schedules:
        show_record(context, schedule, "\t".join(_schedule_row(schedule)))
    show_table(context, SCHEDULE_TITLES, map(_schedule_row, schedules))


def _schedule_row(schedule: ScheduleInfo) -> tuple[str, ...]:
    next_run = iso_time(schedule.next_ms * _NS_PER_MS) if schedule.next_ms else "paused"
    return (
        escaped(schedule.name),
        escaped(_recurrence(schedule)),
        escaped(schedule.task),
        escaped(schedule.queue),
        next_run,
        escaped(schedule.last_id),
        str(schedule.skipped),
    )


def _recurrence(schedule: ScheduleInfo) -> str:
    if schedule.cron:
        return f"{schedule.cron} {schedule.time_zone}".strip()
    return f"every {schedule.every:g}s"

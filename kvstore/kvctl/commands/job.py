"""`kvctl job`: run a built-in job on the members."""

import json
import sys
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client.errors import DeadlineExceeded
from kvstore.client.task_states import FINISHED
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.kvctl.commands.check import check, write_labelled
from kvstore.kvctl.commands.task.output import note
from kvstore.kvctl.context import NoFields
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped
from kvstore.operations.scheduled_jobs import BACKUPS_KEPT

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.tasks import TaskInfo


WAIT_SECONDS: Final = 30.0  # timeout of each request that waits for the job to complete
START_SECONDS: Final = 20.0  # how long to wait for a member to start the job
KEEP_ALL: Final = 0  # the value of --keep that deletes no backup


class JobName(StrEnum):
    BACKUP = "backup"
    CHECK = "check"


async def job_run(
    context: NoFields,
    job: Annotated[JobName, typer.Argument(help="The job to run.")],
    keep: Annotated[
        int | None,
        typer.Option(min=0, help="Number of backups to keep; 0 keeps all. Default: 7, or more if a schedule does."),
    ] = None,
    try_restore: Annotated[bool, typer.Option("--try-restore", help="Verify the backup with a trial restore.")] = False,
) -> None:
    """Make one member write a complete backup to its --backup-dir and --backup-url, and print the result.

    The exit code is 1 if the job failed. `kvctl job run check` is the same as `kvctl check`.

    Examples:

    kvctl job run backup --keep 30
    """
    if job is JobName.CHECK:
        await check(context)
        return

    if keep is None:
        keep = await _default_keep(context.client)
    task = await _run(context.client, BACKUP_QUEUE, "backup", {"keep": keep, "try_restore": try_restore})

    row = _result(task)
    texts = {title: escaped(str(value)) for title, value in row.items()}
    write_labelled(context, [row], [texts], titles=row.keys())
    if "error" in row:
        raise Failure(f"{job}: no member completed the job")


async def _default_keep(client: Client) -> int:
    """Return the default of --keep, which is high enough not to delete any backup that a schedule would keep."""
    counts = [BACKUPS_KEPT]
    for schedule in await client.tasks.schedules():
        if schedule.queue == BACKUP_QUEUE:
            with suppress(ValueError, TypeError, AttributeError):  # a schedule with invalid arguments takes no backups
                # The payload holds the job's arguments, of which `keep` is the first: [[30], {}] or [[], {"keep": 30}].
                args, kwargs = json.loads(schedule.payload or b"[[], {}]")
                counts.append(int(args[0] if args else kwargs.get("keep", BACKUPS_KEPT)))
    return KEEP_ALL if KEEP_ALL in counts else max(counts)


async def _run(client: Client, queue: str, name: str, arguments: dict[str, Any]) -> TaskInfo:
    """Submit the job as a task, and return the task once it has completed."""
    from kvstore.tasks.function import TaskOptions, make_task

    options = TaskOptions(start_timeout=START_SECONDS, retries=1, queue=queue)
    submitted = await client.tasks.submit([make_task(name, [], arguments, options)])
    (id_,) = submitted.ids
    print(f"waiting for a member; see `kvctl task show {id_}`", file=sys.stderr)
    while True:
        with suppress(DeadlineExceeded):
            task = await client.tasks.get(id_, wait=True, timeout=WAIT_SECONDS)
            if task.state in FINISHED:
                return task


def _result(task: TaskInfo) -> dict[str, Any]:
    if task.state == "done":
        return dict(json.loads(task.result))
    return {"member": "any member with a --backup-dir", "error": note(task) or task.state}

"""`kvctl task submit`."""

import asyncio
import sys
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.errors import Unavailable
from kvstore.client.task_states import FINISHED
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.kvctl.arguments import Headers, parse_headers
from kvstore.kvctl.commands.task.arguments import POLL_SECONDS, TaskKey, Workflow, parse_arguments
from kvstore.kvctl.commands.task.output import note, record_json, state
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, joined, present, write, write_json
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskInfo


WAIT_SECONDS: Final = 30.0  # timeout of each request that waits for a task to complete


async def task_submit(
    context: SimpleOrJson,
    name: Annotated[str, typer.Argument(help="The name of the task function to run.")],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            help="Arguments as JSON: a list of positional arguments, an object of keyword arguments, or both.",
            show_default=False,
        ),
    ] = None,
    queue: Annotated[str, typer.Option(help="The queue to submit the task to.")] = "default",
    priority: Annotated[int, typer.Option(min=0, max=255, help="Tasks with a higher priority start first.")] = 0,
    delay: Annotated[str, typer.Option(help="Delay before the task may start, such as 90s or 1h30m.")] = "0",
    unique_key: Annotated[
        str, typer.Option(help="Deduplication key: no new task is created while a task in the queue holds this key.")
    ] = "",
    retries: Annotated[
        int | None, typer.Option(min=0, help="Number of retries after a failed attempt.", show_default="3")
    ] = None,
    backoff: Annotated[
        str,
        typer.Option(help="Delay before the first retry. Later delays grow.", show_default="1s"),
    ] = "",
    backoff_max: Annotated[str, typer.Option(help="Maximum delay before a retry.", show_default="10m")] = "",
    run_timeout: Annotated[str | None, typer.Option(help="Time limit for each attempt; 0 means no limit.")] = None,
    heartbeat_timeout: Annotated[
        str | None,
        typer.Option(
            help="Fail an attempt that sends no heartbeat for this long; 0 waits for as long as its worker is alive."
        ),
    ] = None,
    start_timeout: Annotated[
        str, typer.Option(help="Dead-letter the task if no worker starts it within this time; 0 means no limit.")
    ] = "0",
    deadline: Annotated[
        str, typer.Option(help="Dead-letter the task unless it completes this long after it is due; 0 means no limit.")
    ] = "0",
    on_failure: Annotated[
        str, typer.Option(metavar="NAME", help="A task function to run in the same queue if the task is dead-lettered.")
    ] = "",
    keep: Annotated[
        str,
        typer.Option(
            help="How long to retain the task and its result after it finishes.", show_default="24h; dead letters stay"
        ),
    ] = "",
    id_: Annotated[
        str, typer.Option("--id", help="The task ID. No task is created if one has this ID and is not cancelled.")
    ] = "",
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the task to finish, and print its result instead of its ID.")
    ] = False,
    header: Headers = None,
    workflow: Workflow = False,
    task_key: TaskKey = "",
    debounce: Annotated[
        bool,
        typer.Option("--debounce", help="Replace the task with this --unique-key, or follow it if it has started."),
    ] = False,
    debounce_max: Annotated[
        str, typer.Option(help="The longest time for which --debounce postpones the work; 0 means no limit.")
    ] = "0",
) -> None:
    """Submit a task or a workflow run, and print its ID.

    Examples:

    kvctl task submit thumbnail '["cat.png"]' --queue images --wait

    kvctl task submit report '{"month": 7}' --delay 1h30m
    """
    positional, named = parse_arguments("task submit", arguments or [])
    from kvstore.tasks.function import TaskOptions, make_task

    options = TaskOptions(
        queue=queue,
        priority=priority,
        unique_key=unique_key,
        key=task_key,
        debounce=debounce,
        debounce_max=seconds(debounce_max, "--debounce-max"),
        delay=seconds(delay, "--delay"),
        run_timeout=_timeout(run_timeout, "--run-timeout"),
        heartbeat_timeout=_timeout(heartbeat_timeout, "--heartbeat-timeout"),
        start_timeout=seconds(start_timeout, "--start-timeout"),
        deadline=seconds(deadline, "--deadline"),
        on_failure=make_task(on_failure, args=(), kwargs={}, options={"queue": queue}) if on_failure else None,
    )
    if retries is not None:
        options["retries"] = retries
    if backoff:
        options["backoff"] = seconds(backoff, "--backoff")
    if backoff_max:
        options["backoff_max"] = seconds(backoff_max, "--backoff-max")
    if keep:
        options["keep"] = seconds(keep, "--keep")

    task = make_task(name, positional, named, options)
    if id_:
        task.id = id_  # replaces the generated ID
    task.is_workflow = workflow
    for header_name, text in parse_headers("task submit", header).items():
        task.headers.add(name=header_name, value=text)

    submitted = await context.client.tasks.submit([task])
    stored_id = submitted.ids[0]  # for a duplicate, the ID of the existing task
    # If the client had to send the request again, the cluster may have stored the task the first time, and now reports
    # a duplicate. That is not shown to the user if the task's ID was generated.
    may_be_own_retry = submitted.repeated and not id_
    duplicate = bool(submitted.duplicates) and not may_be_own_retry
    if duplicate:
        print(f"no task was created: this is a duplicate of {escaped(stored_id)}", file=sys.stderr)
    if wait:
        await _wait_and_print_result(context, stored_id)
    else:
        context.show(present(id=stored_id, duplicate=duplicate), stored_id)


def _timeout(text: str | None, flag: str) -> float:
    """In a task, 0 means unset, and a worker may supply its function's timeout. So "no limit" is the longest one."""
    return 0 if text is None else seconds(text, flag) or DURATION_MS_MAX / 1000


async def _wait_and_print_result(context: Context, id_: str) -> None:
    print(f"waiting for task {escaped(id_)}", file=sys.stderr)  # so that the user can look up the task after Ctrl-C
    task: TaskInfo | None = None
    while task is None or task.state not in FINISHED:
        try:
            task = await context.client.tasks.get(id_, wait=True, timeout=WAIT_SECONDS)
        except Unavailable:  # the task is stored, so an outage only delays its result
            await asyncio.sleep(POLL_SECONDS)
    if context.is_json:
        write_json(record_json(task))
    elif task.result:
        write(task.result)
    if task.state != "done":
        raise Failure(joined(": ", f"task {escaped(id_)} was {state(task)}", note(task)))

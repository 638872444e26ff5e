"""`kvctl task`: the subcommands for individual tasks. Queues and schedules are in task_queue.py."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed, Unavailable, UpgradeRequired
from kvstore.kvctl.arguments import IdempotencyKey, json_value
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import (
    base64_text,
    escaped,
    flush,
    present,
    write,
    write_fields,
    write_json,
    write_table,
)
from kvstore.kvctl.session import NoTable, Session, SimpleOrJson
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.tasks import JournalEntry, QueueInfo, ScheduleInfo, SubscriptionInfo, TaskInfo


PAGE_TASKS: Final = 1000
WAIT_SECONDS: Final = 30.0  # timeout of each request that waits for a task to complete

POLL_SECONDS: Final = 1.0  # workers report progress at most this often
WATCHED_MAX: Final = 100  # maximum number of tasks that `task watch` shows if no ID is given
_SHARE: Final = re.compile(r"(\d+(?:\.\d+)?) ?(?:%|(?:/|of) ?(\d+(?:\.\d+)?))")  # 40%, 4/10, 4 of 10

RETRY_CONCURRENCY: Final = 100  # concurrent requests of `task retry --all` and `task dismiss --all`


class State(StrEnum):
    WAITING = "waiting"
    DELAYED = "delayed"
    BLOCKED = "blocked"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"


COMPLETED: Final = frozenset((State.DONE, State.FAILED, State.CANCELLED))
TASK_TITLES: Final = ("ID", "STATE", "QUEUE", "NAME", "ATTEMPT", "TIME", "PROGRESS OR ERROR")
TIMELINE_TITLES: Final = ("TIME", "KIND", "NAME", "DURATION", "DETAILS")
_RUN_FIELDS: Final = ("is_workflow", "parent", "status", "unread_signals", "has_compensated")
DETAIL_LENGTH: Final = 200  # a timeline shortens longer results and errors

TaskId = Annotated[str, typer.Argument(metavar="ID", help="The task ID.")]
OptionalId = Annotated[str, typer.Argument(metavar="[ID]", help="The task ID.", show_default=False)]
Workflow = Annotated[bool, typer.Option("--workflow", help="The function is a workflow, and the task is a run of it.")]
Force = Annotated[bool, typer.Option("--force", help="Do not let a workflow run compensate or cancel its children.")]


async def find(client: "Client", queue: str, state: str, page_tasks: int = PAGE_TASKS) -> AsyncIterator["TaskInfo"]:
    """Yield all tasks in `queue` that are in `state`. An empty string matches any queue or state."""
    after = ""
    while True:
        page, after = await client.tasks.find(queue, state, limit=page_tasks, after=after)
        for task in page:
            yield task
        if not after:
            return


def task_row(task: "TaskInfo") -> tuple[str, ...]:
    when = iso_time(task.time_ms * 10**6) if task.time_ms else ""
    names = (escaped(name) for name in (task.queue, task.name))
    return (escaped(task.id), task.state, *names, str(task.attempt), when, note(task))


def note(task: "TaskInfo") -> str:
    """Return a one-line summary: the task's progress, or the last line of its last error."""
    return escaped(task.progress or _last_line(task.error))


def _last_line(error: str) -> str:
    return error.strip().rpartition("\n")[2]


def record_json(found: "TaskInfo | QueueInfo | ScheduleInfo | SubscriptionInfo | JournalEntry") -> dict[str, Any]:
    fields = present(**asdict(found))
    return {name: base64_text(value) if isinstance(value, bytes) else value for name, value in fields.items()}


def show_record(session: Session, found: "TaskInfo | QueueInfo | ScheduleInfo", *lines: str) -> None:
    """Print one item of a list.

    `lines` is the output for `-w simple`. With `-w table`, nothing is printed: the caller prints the table.
    """
    if session.write_out is WriteOut.FIELDS:
        for name, value in asdict(found).items():
            title = "ID" if name == "id" else name.title().replace("_", "")
            if value or name not in _RUN_FIELDS:  # ordinary tasks keep the fields that scripts expect
                write_fields(**{title: value.encode() if isinstance(value, str) else value})
        write()
    elif session.write_out is not WriteOut.TABLE:
        session.show(record_json(found), *lines)


def parse_arguments(subcommand: str, arguments: list[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse a task's arguments: JSON lists are positional arguments, and JSON objects are keyword arguments."""
    positional: list[Any] = []
    named: dict[str, Any] = {}
    for text in arguments:
        value = json_value(subcommand, text)
        if isinstance(value, list):
            positional += value
        elif isinstance(value, dict):
            named |= value
        else:
            raise usage(f"{subcommand}: {text!r} is neither a list nor an object; use for example '[{text}]'")
    return positional, named


async def task_submit(
    session: SimpleOrJson,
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
    run_timeout: Annotated[str, typer.Option(help="Time limit for each attempt; 0 means no limit.")] = "0",
    heartbeat_timeout: Annotated[
        str,
        typer.Option(
            help="Fail an attempt that sends no heartbeat for this long; 0 waits for as long as its worker is alive."
        ),
    ] = "0",
    start_timeout: Annotated[
        str, typer.Option(help="Fail the task if no worker starts it within this time; 0 means no limit.")
    ] = "0",
    deadline: Annotated[
        str, typer.Option(help="Fail the task unless it is done this long after it is due; 0 means no limit.")
    ] = "0",
    on_failure: Annotated[
        str, typer.Option(metavar="NAME", help="A task function to run in the same queue if the task is dead-lettered.")
    ] = "",
    keep: Annotated[
        str,
        typer.Option(
            help="How long to retain the task and its result after it completes.", show_default="24h; failed: 168h"
        ),
    ] = "",
    id_: Annotated[
        str, typer.Option("--id", help="The task ID. No task is created if one has this ID and is not cancelled.")
    ] = "",
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the task to complete, and print its result instead of its ID.")
    ] = False,
    workflow: Workflow = False,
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
        delay=seconds(delay, "--delay"),
        run_timeout=seconds(run_timeout, "--run-timeout"),
        heartbeat_timeout=seconds(heartbeat_timeout, "--heartbeat-timeout"),
        start_timeout=seconds(start_timeout, "--start-timeout"),
        deadline=seconds(deadline, "--deadline"),
        on_failure=make_task(on_failure, (), {}, {"queue": queue}) if on_failure else None,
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
    task.id, task.is_workflow = id_ or task.id, workflow
    submitted = await session.client.tasks.submit([task])
    made = submitted.ids[0]
    # After a client retry, a task with a generated ID looks like a duplicate of itself. Do not report that.
    duplicate = bool(submitted.duplicates) and bool(id_ or not submitted.repeated)
    if duplicate:
        print(f"no task was created: this is a duplicate of {escaped(made)}", file=sys.stderr)
    if wait:
        await _print_result(session, session.client, made)
    else:
        session.show(present(id=made, duplicate=duplicate), made)


async def _print_result(session: Session, client: "Client", id_: str) -> None:
    print(f"waiting for task {escaped(id_)}", file=sys.stderr)  # so that the user can look up the task after Ctrl-C
    task: TaskInfo | None = None
    while task is None or task.state not in COMPLETED:
        try:
            task = await client.tasks.get(id_, wait=True, timeout=WAIT_SECONDS)
        except Unavailable:  # the task is stored, so an outage only delays its result
            await asyncio.sleep(POLL_SECONDS)
    if session.is_json:
        write_json(record_json(task))
    elif task.result:
        write(task.result)
    if task.state != State.DONE:
        raise Failure(": ".join(filter(None, (f"task {escaped(id_)} {task.state}", note(task)))))


async def task_list(
    session: Session,
    queue: Annotated[str, typer.Option(help="Print only tasks of this queue.")] = "",
    state: Annotated[State | None, typer.Option(help="Print only tasks in this state.")] = None,
    limit: Annotated[int, typer.Option(min=0, help="Print at most this many tasks; 0 means no limit.")] = 100,
) -> None:
    """List tasks, including completed tasks that are still retained.

    Tasks are sorted by ID, not by time.

    Examples:

    kvctl task list --queue images --state failed

    kvctl task list --limit 0 -w json
    """
    rows: list[tuple[str, ...]] = []
    count = 0
    async for task in find(session.client, queue, state or "", min(limit + 1 if limit else PAGE_TASKS, PAGE_TASKS)):
        if limit and count == limit:
            print("there are more tasks; see --limit", file=sys.stderr)
            break
        count += 1
        show_record(session, task, "\t".join(task_row(task)))
        if session.write_out is WriteOut.TABLE:
            rows.append(task_row(task))
    if session.write_out is WriteOut.TABLE:
        write_table(TASK_TITLES, rows)


async def task_show(session: Session, id_: TaskId) -> None:
    """Print a task's arguments, state, and result or last error, and the timeline of a workflow run.

    Example:

    kvctl task show 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    task = await session.client.tasks.get(id_)
    journal = await session.client.tasks.journal(id_) if task.is_workflow else []
    if session.is_json:
        write_json(record_json(task) | ({"journal": list(map(record_json, journal))} if task.is_workflow else {}))
        return
    show_record(session, task, *_details(task))
    if session.write_out is WriteOut.TABLE:
        write_table(TASK_TITLES, [task_row(task)])
    if journal and session.write_out is not WriteOut.FIELDS:
        write("Timeline:")
        session.show_rows(None, TIMELINE_TITLES, _timeline(journal), "\t")


def _timeline(journal: Sequence["JournalEntry"]) -> Iterator[tuple[str, ...]]:
    names = {entry.key: entry.name for entry in journal if entry.kind == "child"}  # a child's end has no name
    for entry in journal:
        outcome = _last_line(entry.error) or _text(entry.data)
        details = (
            entry.state,
            outcome if len(outcome) <= DETAIL_LENGTH else f"{outcome[:DETAIL_LENGTH]}...",
            "" if entry.wait is None else f"until {iso_time((entry.time_ms + round(1000 * entry.wait)) * 10**6)}",
            entry.user and f"by {entry.user}",
        )
        took = f"{entry.took:.3f}s" if entry.kind in ("step", "retry") else ""
        name, text = entry.name or names.get(entry.key, ""), " ".join(filter(None, details))
        yield iso_time(entry.time_ms * 10**6), entry.kind, escaped(name), took, escaped(text)


def _details(task: "TaskInfo") -> Iterator[str]:
    time = iso_time(task.time_ms * 10**6) if task.time_ms else ""
    lines = {
        "ID": task.id,
        "Queue": task.queue,
        "Priority": str(task.priority),
        "Name": task.name,
        "Parent": task.parent,
        "Payload": _text(task.payload),
        "State": task.state,
        "Ended" if task.state in COMPLETED else "Until": time,
        "Attempt": str(task.attempt),
        "Worker": f"{task.worker:x}" if task.worker else "",
        "Waits for" if task.is_workflow and task.state == State.DELAYED else "Progress": task.progress,
        "Status": _text(task.status),
        "Result": _text(task.result),
        "Unread signals": str(task.unread_signals or ""),
        "Compensated": "yes; a retry does not undo that" if task.has_compensated else "",
    }
    for title, text in lines.items():
        if text:
            yield f"{title}: {escaped(text)}"
    if task.error:
        yield "Error:"
        for line in task.error.splitlines():
            yield f"  {escaped(line)}"


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


async def task_watch(
    session: NoTable,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ID]...", help="The tasks to watch. Default: the tasks that are running now."),
    ] = None,
) -> None:
    """Show the progress of tasks until they complete.

    A terminal gets progress bars, and other outputs get one line per change. The exit code is 1 if a task failed or was
    cancelled.

    Examples:

    kvctl task watch

    kvctl task watch 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    unsuccessful = 0
    if ids:
        tasks: Sequence[TaskInfo] = await asyncio.gather(*[session.client.tasks.get(id_) for id_ in ids])
    else:
        tasks = [task async for task in find(session.client, "", State.RUNNING)][:WATCHED_MAX]
    with _bars() if session.write_out is WriteOut.SIMPLE and sys.stdout.isatty() else _lines(session) as show:
        while tasks:
            for task in tasks:
                show(task)
            unsuccessful += sum(task.state in (State.FAILED, State.CANCELLED) for task in tasks)
            tasks = [task for task in tasks if task.state not in COMPLETED]
            if tasks:
                await asyncio.sleep(POLL_SECONDS)
                tasks = await asyncio.gather(*[session.client.tasks.get(task.id) for task in tasks])
    if unsuccessful:
        raise Failure(f"tasks that failed or were cancelled: {unsuccessful}; see `kvctl task show ID`")


Show = Callable[["TaskInfo"], None]


@contextmanager
def _lines(session: Session) -> Iterator[Show]:
    shown: dict[str, TaskInfo] = {}

    def show(task: "TaskInfo") -> None:
        if shown.get(task.id) != task:
            shown[task.id] = task
            show_record(session, task, "\t".join(task_row(task)))
            flush()

    yield show


@contextmanager
def _bars() -> Iterator[Show]:
    from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

    what, state = (TextColumn(f"{{task.fields[{field}]}}", markup=False) for field in ("what", "state"))
    with Progress(what, BarColumn(20), state, TimeElapsedColumn()) as progress:
        bars: dict[str, TaskID] = {}

        def show(task: "TaskInfo") -> None:
            state = " ".join(filter(None, (task.state, note(task))))
            if task.id not in bars:
                what = f"{escaped(task.id)} {escaped(task.name)}"
                bars[task.id] = progress.add_task("", total=None, what=what, state=state)
            done, total = (1, 1) if task.state == State.DONE else share(task.progress)
            progress.update(bars[task.id], completed=done, total=total, state=state)
            if task.state in COMPLETED:
                progress.stop_task(bars[task.id])

        yield show


def share(progress: str) -> tuple[float, float | None]:
    """Parse (completed, total) from a worker's progress text. The total is None if the text has no such numbers."""
    found = _SHARE.search(progress)
    if found is None:
        return 0, None
    return float(found[1]), float(found[2] or 100) or None


async def task_signal(
    session: SimpleOrJson,
    id_: TaskId,
    name: Annotated[str, typer.Argument(help="The name of the signal.")],
    value: Annotated[str, typer.Argument(help="The value of the signal, as JSON.")] = "null",
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Send a signal to a workflow run. The run keeps the signal until it waits for it.

    Example:

    kvctl task signal order-7 approved '{"by": "ann"}'
    """
    from kvstore.client import txn

    signal = txn.signal(id_, name, json_value("task signal", value))
    await session.client.txn(then=[signal], idempotency_key=idempotency_key)
    session.show({"id": id_, "signal": name}, "OK")


async def task_cancel(session: SimpleOrJson, id_: TaskId, force: Force = False) -> None:
    """Cancel a task, and print its new state. If it is running, its worker is asked to stop it.

    Example:

    kvctl task cancel 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    state = await session.client.tasks.cancel(id_, force=force)
    session.show({"id": id_, "state": state}, "running; its worker has been told" if state == "running" else state)


async def task_retry(
    session: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to retry.")] = "",
    every: Annotated[bool, typer.Option("--all", help="Retry all failed (dead-lettered) tasks in the queue.")] = False,
    from_step: Annotated[
        str,
        typer.Option(metavar="NAME|NUMBER", help="Run a finished workflow run again from this step or journal entry."),
    ] = "",
    yes: Annotated[
        bool, typer.Option("--yes", help="Resume workflow runs that have compensated without a question or a warning.")
    ] = False,
) -> None:
    """Retry a failed or cancelled task, or all failed tasks in a queue.

    Prints the number of retried tasks. Each task gets its full number of attempts again. A workflow run resumes from
    its failed step. If it has compensated, a terminal is asked first, and a script gets a warning.

    Examples:

    kvctl task retry order-7 --from-step ship

    kvctl task retry 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task retry --queue images --all
    """
    ids, compensated = await _dead_letters(session, "retry", id_, queue, every)
    if from_step and every:
        raise usage("task retry: --from-step needs the ID of one run")
    if id_ and not yes:
        with suppress(PermissionDenied):  # retrying needs no permission to read
            compensated = [id_] * (await session.client.tasks.get(id_)).has_compensated
    if compensated and not yes:
        _confirm_resume(compensated)
    step = int(from_step) if from_step.isdecimal() else from_step or None
    retry = partial(session.client.tasks.retry, from_step=step, confirmed=yes or bool(compensated))
    await _handle_dead_letters(session, retry, "retried", ids, every)


def _confirm_resume(ids: list[str]) -> None:
    names = ", ".join(map(escaped, ids[:10])) + (f" and {len(ids) - 10} more" if ids[10:] else "")
    print(f"warning: resuming does not undo the compensation that has run in {names}", file=sys.stderr)
    if sys.stdin.isatty() and not typer.confirm("Resume anyway?", err=True):
        raise Failure("nothing was retried")


async def task_dismiss(
    session: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to dismiss.")] = "",
    every: Annotated[
        bool, typer.Option("--all", help="Dismiss all failed (dead-lettered) tasks in the queue.")
    ] = False,
) -> None:
    """Delete a failed or cancelled task, or all failed tasks in a queue.

    Prints the number of dismissed tasks.

    Examples:

    kvctl task dismiss 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task dismiss --queue images --all
    """
    ids, _ = await _dead_letters(session, "dismiss", id_, queue, every)
    await _handle_dead_letters(session, session.client.tasks.dismiss, "dismissed", ids, every)


async def _dead_letters(
    session: Session, action: str, id_: str, queue: str, every: bool
) -> tuple[list[str], list[str]]:
    """Return the IDs that the arguments select, and with `every` also those of the runs that have compensated."""
    if bool(id_) == every or bool(queue) != every:
        raise usage(f"task {action}: give the ID of one task, or --queue QUEUE --all")
    if not every:
        return [id_], []
    found = {task.id: task.has_compensated async for task in find(session.client, queue, State.FAILED)}
    return list(found), [one for one, has_compensated in found.items() if has_compensated]


async def _handle_dead_letters(
    session: Session, call: Callable[[str], Awaitable[None]], title: str, ids: list[str], every: bool
) -> None:
    async def handle(one: str) -> bool:
        """Retry or dismiss one task. Return False if the task is no longer in the failed state."""
        try:
            await call(one)
        except UpgradeRequired:
            raise
        except (NotFound, PreconditionFailed):
            return False
        return True

    if every:
        count = 0
        for at in range(0, len(ids), RETRY_CONCURRENCY):
            count += sum(await asyncio.gather(*[handle(one) for one in ids[at : at + RETRY_CONCURRENCY]]))
    else:
        await call(ids[0])
        count = 1
    session.show({title: count}, str(count))

"""The subcommands that change a task: `kvctl task signal`, `retry` and `dismiss`.

Several queues may have a task with the same ID. An ID that the user typed is sent with `exact=False`, so that the
cluster refuses it if it is ambiguous. An ID that the cluster has listed is sent with `exact=True`.

A workflow run "has compensated" if it has undone its earlier steps. A retry resumes it without repeating those steps.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.errors import Compensated, NotFound, PreconditionFailed
from kvstore.kvctl.arguments import IdempotencyKey, json_value
from kvstore.kvctl.commands.task.arguments import Astray, Key, OptionalId, TaskId, parse_filters
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, say

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskFilters

BULK_CONCURRENCY: Final = 100  # concurrent requests of `task retry --all` and `task dismiss --all`


async def task_signal(
    context: SimpleOrJson,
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
    signal.is_exact = False  # refuse an id that several queues have
    await context.client.txn(then=[signal], idempotency_key=idempotency_key)
    context.show({"id": id_, "signal": name}, "OK")


async def task_retry(
    context: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to retry.")] = "",
    select_all: Annotated[bool, typer.Option("--all", help="Retry all dead letters in the queue.")] = False,
    task_key: Key = None,
    astray: Astray = False,
    from_step: Annotated[
        str,
        typer.Option(metavar="NAME|NUMBER", help="Run a finished workflow run again from this step or journal entry."),
    ] = "",
    yes: Annotated[bool, typer.Option("--yes", help="Also resume workflow runs that have compensated.")] = False,
) -> None:
    """Retry a dead-lettered or cancelled task, or all dead letters in a queue.

    Prints the number of retried tasks. Each task gets its full number of attempts again. A workflow run resumes from
    its failed step. One that has compensated needs --yes, or an answer on a terminal. --all skips and names such
    runs, and then exits with 1.

    Examples:

    kvctl task retry order-7 --from-step ship

    kvctl task retry 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task retry --queue images --all

    kvctl task retry --queue shop --all --astray
    """
    filters = parse_filters("task retry", workflows=False, astray=astray, task_key=task_key)
    _check_selection("retry", id_, queue, select_all, filters)
    if select_all and from_step:
        raise usage("task retry: --from-step needs the ID of one run")
    if select_all:
        await _retry_all(context, await _list_dead_letters(context, queue, filters), confirmed=yes)
    else:
        await _retry_one(context, id_, from_step, confirmed=yes)


async def _retry_all(context: Context, ids: list[str], *, confirmed: bool) -> None:
    compensated_ids = []

    async def retry(id_: str) -> None:
        try:
            await context.client.tasks.retry(id_, exact=True, confirmed=confirmed)
        except Compensated:
            compensated_ids.append(id_)

    count = await _apply_to_all(retry, ids) - len(compensated_ids)
    context.show({"retried": count}, str(count))
    if compensated_ids:
        names = ", ".join(map(escaped, sorted(compensated_ids)))
        raise Failure(f"skipped the runs that have compensated, which only --yes resumes: {names}")


async def _retry_one(context: Context, id_: str, from_step: str, *, confirmed: bool) -> None:
    retry = partial(context.client.tasks.retry, id_, exact=False, from_step=_parse_step(from_step))
    try:
        await retry(confirmed=confirmed)
    except Compensated:
        question = f"{escaped(id_)} has compensated, and resuming it does not undo that. Resume anyway?"
        if not (sys.stdin.isatty() and typer.confirm(question, err=True)):
            raise
        await retry(confirmed=True)
    context.show({"retried": 1}, "1")


def _parse_step(text: str) -> int | str | None:
    """Parse --from-step into a journal entry's number or a step's name. Return None if the option was omitted."""
    if text.isdecimal():
        return int(text)
    return text or None


async def task_dismiss(
    context: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to dismiss.")] = "",
    select_all: Annotated[bool, typer.Option("--all", help="Dismiss all dead letters in the queue.")] = False,
    task_key: Key = None,
    astray: Astray = False,
) -> None:
    """Delete one dead-lettered or cancelled task, or all dead letters in a queue.

    Prints the number of dismissed tasks. A task that the final task of its group needed stays as cancelled.
    `kvctl task delete` also deletes completed tasks and a run's descendants.

    Examples:

    kvctl task dismiss 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task dismiss --queue images --all
    """
    filters = parse_filters("task dismiss", workflows=False, astray=astray, task_key=task_key)
    _check_selection("dismiss", id_, queue, select_all, filters)
    if select_all:
        dead_letters = await _list_dead_letters(context, queue, filters)
        # This condition keeps a task from being dismissed if it has been retried since it was listed.
        dismiss = partial(context.client.tasks.dismiss, exact=True, if_state="failed")
        count = await _apply_to_all(dismiss, dead_letters)
    else:
        await context.client.tasks.dismiss(id_, exact=False)
        count = 1
    context.show({"dismissed": count}, str(count))


def _check_selection(action: str, id_: str, queue: str, select_all: bool, filters: TaskFilters) -> None:
    names_one_task = id_ and not queue and not select_all
    names_whole_queue = queue and select_all and not id_
    if not (names_one_task or names_whole_queue):
        raise usage(f"task {action}: give the ID of one task, or --queue QUEUE --all")
    if filters and not select_all:
        raise usage(f"task {action}: an ID cannot be combined with filters")
    if "" in filters.values():
        raise usage(f"task {action}: a filter is empty")


async def _list_dead_letters(context: Context, queue: str, filters: TaskFilters) -> list[str]:
    selection: TaskFilters = {**filters, "queue": queue, "state": "failed"}  # the API's name for dead-lettered
    tasks = context.client.tasks.find_all(**selection)
    ids = [task.id async for task in tasks]
    if filters:  # such a list has the newest task first
        ids.reverse()
    return ids


async def _apply_to_all(action: Callable[[str], Awaitable[None]], ids: list[str]) -> int:
    """Run the action for each task, and return how often it succeeded. Warns of tasks that are gone or refused."""
    skipped: Counter[str] = Counter()

    async def apply(id_: str) -> None:
        try:
            await action(id_)
        except (NotFound, PreconditionFailed) as error:
            skipped[error.message] += 1

    for start in range(0, len(ids), BULK_CONCURRENCY):
        await asyncio.gather(*map(apply, ids[start : start + BULK_CONCURRENCY]))
    for reason, number in skipped.items():
        say(f"warning: skipped {number}: {reason}")
    return len(ids) - skipped.total()

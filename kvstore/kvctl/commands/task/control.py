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
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed
from kvstore.kvctl.arguments import IdempotencyKey, json_value
from kvstore.kvctl.commands.task.arguments import Astray, Key, OptionalId, TaskId, parse_filters
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskFilters

BULK_CONCURRENCY: Final = 100  # concurrent requests of `task retry --all` and `task dismiss --all`
IDS_SHOWN: Final = 10


class _DeadLetters(NamedTuple):
    ids: list[str]
    compensated_ids: list[str]  # those of `ids` that are workflow runs and have compensated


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
    signal.is_exact = False  # refuse an id that several queues have
    await session.client.txn(then=[signal], idempotency_key=idempotency_key)
    session.show({"id": id_, "signal": name}, "OK")


async def task_retry(
    session: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to retry.")] = "",
    select_all: Annotated[bool, typer.Option("--all", help="Retry all dead letters in the queue.")] = False,
    task_key: Key = None,
    astray: Astray = False,
    from_step: Annotated[
        str,
        typer.Option(metavar="NAME|NUMBER", help="Run a finished workflow run again from this step or journal entry."),
    ] = "",
    yes: Annotated[
        bool, typer.Option("--yes", help="Resume workflow runs that have compensated without a question or a warning.")
    ] = False,
) -> None:
    """Retry a dead-lettered or cancelled task, or all dead letters in a queue.

    Prints the number of retried tasks. Each task gets its full number of attempts again. A workflow run resumes from
    its failed step. If it has compensated, a terminal is asked first, and a script gets a warning.

    Examples:

    kvctl task retry order-7 --from-step ship

    kvctl task retry 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task retry --queue images --all

    kvctl task retry --queue shop --all --astray
    """
    filters = parse_filters("task retry", workflows=False, astray=astray, task_key=task_key)
    _check_selection("retry", id_, queue, select_all, filters)
    if select_all:
        dead_letters = await _list_dead_letters(session, queue, filters)
        if from_step:
            raise usage("task retry: --from-step needs the ID of one run")
        count = await _retry_all(session, dead_letters, confirmed=yes)
    else:
        await _retry_one(session, id_, from_step, confirmed=yes)
        count = 1
    session.show({"retried": count}, str(count))


async def _retry_all(session: Session, dead_letters: _DeadLetters, *, confirmed: bool) -> int:
    """Return the number of retried tasks. `confirmed` means that the user agrees to resume compensated runs."""
    if not confirmed and dead_letters.compensated_ids:
        _confirm_resume(dead_letters.compensated_ids)
        confirmed = True
    retry = partial(session.client.tasks.retry, exact=True, confirmed=confirmed)
    return await _apply_to_all(retry, dead_letters.ids)


async def _retry_one(session: Session, id_: str, from_step: str, *, confirmed: bool) -> None:
    if not confirmed and await _has_compensated(session, id_):
        _confirm_resume([id_])
        confirmed = True
    await session.client.tasks.retry(id_, exact=False, from_step=_parse_step(from_step), confirmed=confirmed)


def _parse_step(text: str) -> int | str | None:
    """Parse --from-step into a journal entry's number or a step's name. Return None if the option was omitted."""
    if text.isdecimal():
        return int(text)
    return text or None


async def _has_compensated(session: Session, id_: str) -> bool:
    try:
        task = await session.client.tasks.get(id_)
    except PermissionDenied:  # a user may be allowed to retry a task without being allowed to read it
        return False
    return task.has_compensated


def _confirm_resume(ids: list[str]) -> None:
    """Warn that these runs have compensated. On a terminal, also prompt, and raise Failure if the user declines."""
    names = ", ".join(map(escaped, ids[:IDS_SHOWN]))
    if len(ids) > IDS_SHOWN:
        names += f" and {len(ids) - IDS_SHOWN} more"
    print(f"warning: resuming does not undo the compensation that has run in {names}", file=sys.stderr)
    if sys.stdin.isatty() and not typer.confirm("Resume anyway?", err=True):
        raise Failure("nothing was retried")


async def task_dismiss(
    session: SimpleOrJson,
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
        dead_letters = await _list_dead_letters(session, queue, filters)
        # This condition keeps a task from being dismissed if it has been retried since it was listed.
        dismiss = partial(session.client.tasks.dismiss, exact=True, if_state="failed")
        count = await _apply_to_all(dismiss, dead_letters.ids)
    else:
        await session.client.tasks.dismiss(id_, exact=False)
        count = 1
    session.show({"dismissed": count}, str(count))


def _check_selection(action: str, id_: str, queue: str, select_all: bool, filters: "TaskFilters") -> None:
    names_one_task = id_ and not queue and not select_all
    names_whole_queue = queue and select_all and not id_
    if not (names_one_task or names_whole_queue):
        raise usage(f"task {action}: give the ID of one task, or --queue QUEUE --all")
    if filters and not select_all:
        raise usage(f"task {action}: an ID cannot be combined with filters")
    if "" in filters.values():
        raise usage(f"task {action}: a filter is empty")


async def _list_dead_letters(session: Session, queue: str, filters: "TaskFilters") -> _DeadLetters:
    selection: TaskFilters = {**filters, "queue": queue, "state": "failed"}  # the API's name for dead-lettered
    tasks = session.client.tasks.find_all(**selection)
    has_compensated = {task.id: task.has_compensated async for task in tasks}
    ids = list(has_compensated)
    if filters:  # such a list has the newest task first
        ids.reverse()
    return _DeadLetters(ids, compensated_ids=[id_ for id_ in ids if has_compensated[id_]])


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

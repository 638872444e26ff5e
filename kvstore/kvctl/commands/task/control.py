"""The subcommands that change a task: `kvctl task signal`, `cancel`, `retry` and `dismiss`."""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

import typer

from kvstore.client.errors import ClientError, NotFound, PermissionDenied, PreconditionFailed, UpgradeRequired
from kvstore.client.task_states import state_word
from kvstore.kvctl.arguments import IdempotencyKey, json_value
from kvstore.kvctl.commands.task.arguments import OptionalId, TaskId, dead_letter_check
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.session import Session, SimpleOrJson

RETRY_CONCURRENCY: Final = 100  # concurrent requests of `task retry --all` and `task dismiss --all`

Force = Annotated[bool, typer.Option("--force", help="Do not let a workflow run compensate or cancel its children.")]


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


async def task_cancel(session: SimpleOrJson, id_: TaskId, force: Force = False) -> None:
    """Cancel a task, and print its new state. If it is running, its worker is asked to stop it.

    Example:

    kvctl task cancel 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    state = await session.client.tasks.cancel(id_, force=force, exact=False)
    word = state_word(state) if session.is_for_people else state
    session.show(
        {"id": id_, "state": state}, f"running; {await _awaited(session, id_)}" if state == "running" else word
    )


async def _awaited(session: Session, id_: str) -> str:
    """Say what a stored cancellation waits for. A workflow run may have no worker."""
    with suppress(ClientError):
        task = await session.client.tasks.get(id_, exact=False)
        if task.state in ("waiting", "delayed"):
            return (
                f"it is cancelled once a worker of the queue {escaped(task.queue)} has resumed it; "
                "--force cancels it now, without its compensation"
            )
        return "its worker has been told"
    return "the cancellation is stored"


async def task_retry(
    session: SimpleOrJson,
    id_: OptionalId = "",
    queue: Annotated[str, typer.Option(help="With --all: the queue whose tasks to retry.")] = "",
    every: Annotated[bool, typer.Option("--all", help="Retry all dead letters in the queue.")] = False,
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
    retry = partial(session.client.tasks.retry, exact=every, from_step=step, confirmed=yes or bool(compensated))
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
    every: Annotated[bool, typer.Option("--all", help="Dismiss all dead letters in the queue.")] = False,
) -> None:
    """Delete one dead-lettered or cancelled task, or all dead letters in a queue.

    Prints the number of dismissed tasks. `kvctl task delete` also deletes completed tasks and a run's descendants.

    Examples:

    kvctl task dismiss 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task dismiss --queue images --all
    """
    ids, _ = await _dead_letters(session, "dismiss", id_, queue, every)
    dismiss = partial(
        session.client.tasks.dismiss, exact=every, if_state=await dead_letter_check(session.client) if every else ""
    )
    await _handle_dead_letters(session, dismiss, "dismissed", ids, every)
    if every and ids:
        cancelled = {task.id async for task in session.client.tasks.find_all(queue=queue, state="cancelled")}
        if kept := len(cancelled.intersection(ids)):
            say(f"warning: {kept} of these tasks stay as cancelled because the final tasks of their groups needed them")


async def _dead_letters(
    session: Session, action: str, id_: str, queue: str, every: bool
) -> tuple[list[str], list[str]]:
    """Return the IDs that the arguments select, and with `every` also those of the runs that have compensated."""
    if bool(id_) == every or bool(queue) != every:
        raise usage(f"task {action}: give the ID of one task, or --queue QUEUE --all")
    if not every:
        return [id_], []
    found = {task.id: task.has_compensated async for task in session.client.tasks.find_all(queue=queue, state="failed")}
    return list(found), [one for one, has_compensated in found.items() if has_compensated]


async def _handle_dead_letters(
    session: Session, call: Callable[[str], Awaitable[None]], title: str, ids: list[str], every: bool
) -> None:
    skipped: Counter[str] = Counter()

    async def handle(one: str) -> bool:
        """Retry or dismiss one task. Return False if the task is gone or the cluster refuses."""
        try:
            await call(one)
        except UpgradeRequired:
            raise
        except (NotFound, PreconditionFailed) as error:
            skipped[error.message] += 1
            return False
        return True

    if every:
        count = 0
        for at in range(0, len(ids), RETRY_CONCURRENCY):
            count += sum(await asyncio.gather(*[handle(one) for one in ids[at : at + RETRY_CONCURRENCY]]))
    else:
        await call(ids[0])
        count = 1
    for reason, number in skipped.items():
        say(f"warning: skipped {number}: {reason}")
    session.show({title: count}, str(count))

"""`kvctl lock` and `kvctl elect`, which handle SIGINT and SIGTERM so that they can release what they hold."""

import asyncio
import os
import signal
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias, TypeVar

import typer

from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import flush
from kvstore.kvctl.printers import write_result
from kvstore.kvctl.session import Session

if TYPE_CHECKING:
    from kvstore.client import Lock


STOPPING: Final = (signal.SIGINT, signal.SIGTERM)

Stopped: TypeAlias = "asyncio.Future[signal.Signals]"
T = TypeVar("T")

LOST: Final = "the lock was lost: the cluster did not hear from kvctl for the whole --ttl"


@contextmanager
def stopping() -> Iterator[Stopped]:
    """In this block the signals do not end the process. The first one becomes the result of the future."""
    loop = asyncio.get_running_loop()
    stopped: Stopped = loop.create_future()
    for number in STOPPING:
        loop.add_signal_handler(number, _signalled, stopped, number)
    try:
        yield stopped
    finally:
        for number in STOPPING:
            loop.remove_signal_handler(number)


def _signalled(stopped: Stopped, number: signal.Signals) -> None:
    if not stopped.done():
        stopped.set_result(number)


async def unless(stopped: Stopped, work: Coroutine[Any, Any, T]) -> T:
    """The result of `work`. If a signal comes first, `work` is cancelled and CancelledError is raised."""
    task = asyncio.create_task(work)
    try:
        await first(task, stopped)
    finally:
        task.cancel()  # does nothing if it is done
    return await task


async def until(stopped: Stopped, lost: Coroutine[Any, Any, None]) -> bool:
    """Whether a signal came before `lost` ended."""
    task = asyncio.create_task(lost)
    try:
        await first(task, stopped)
    finally:
        task.cancel()
    return stopped.done()


async def first(*futures: "asyncio.Future[Any]") -> None:
    """Wait until one of them is done."""
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def lock(
    session: Session,
    name: Annotated[str, typer.Argument(help="Name of the lock. Whoever holds it or waits for it has a key NAME/...")],
    command: Annotated[
        list[str] | None,
        typer.Argument(help="Command to run while the lock is held. Write -- before it if it has options."),
    ] = None,
    ttl: Annotated[
        int,
        typer.Option(min=1, help="Seconds after which the lock is lost if the cluster does not hear from its holder."),
    ] = 10,
) -> None:
    """Wait for a lock, and hold it while a command runs, or until Ctrl-C.

    Excludes users of `etcdctl lock` as well. The command has ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment, and
    kvctl ends with its exit code. If the lock is lost, the command gets SIGTERM.

    Examples:

    kvctl lock nightly ./backup.sh

    kvctl lock nightly -- rsync -a data/ backup/

    kvctl lock nightly
    """
    session.no_table("lock")
    code = 0
    with stopping() as stopped:
        async with session.client() as client, AsyncExitStack() as stack:
            entering = stack.enter_async_context(client.lock(os.fsencode(name), ttl))
            held = await unless(stopped, entering)
            if command:
                code = await run_held(held, command, stopped)
            else:
                write_result(await client.get(held.key), session.write_out)
                flush()
                if not await until(stopped, held.lost()):
                    raise Failure(LOST)
    if code:
        raise typer.Exit(code)


async def run_held(held: "Lock", command: list[str], stopped: Stopped) -> int:
    """The command's exit code. As in shells, it is 128 plus the number of the signal that ended the command."""
    if stopped.done():
        raise asyncio.CancelledError
    own = {"ETCD_LOCK_KEY": os.fsdecode(held.key), "ETCD_LOCK_REV": str(held.header.revision)}
    try:
        process = await asyncio.create_subprocess_exec(*command, env={**os.environ, **own})
    except OSError as error:
        raise Failure(f"{command[0]}: {error.strerror}") from None
    running, lost = asyncio.create_task(process.wait()), asyncio.create_task(held.lost())
    await first(running, lost, stopped)
    if stopped.done():
        if stopped.result() is signal.SIGTERM:  # a terminal sends SIGINT to the command, too
            terminate(process)
        await first(running, lost)
    if not running.done():
        terminate(process)
        await running
        raise Failure(LOST)
    lost.cancel()
    code = running.result()
    return code if code >= 0 else 128 - code


def terminate(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()


async def elect(
    session: Session,
    name: Annotated[
        str, typer.Argument(help="Name of the election. The leader and the other candidates each have a key NAME/...")
    ],
    proposal: Annotated[str | None, typer.Argument(help="What to publish as the leader, such as an address.")] = None,
    listen: Annotated[bool, typer.Option("--listen", "-l", help="Only watch: print each leader's proposal.")] = False,
) -> None:
    """Take part in an election and lead until Ctrl-C, or watch who leads.

    Users of `etcdctl elect` take part in the same election.

    Examples:

    kvctl elect scheduler 10.0.0.1:8080

    kvctl elect scheduler --listen
    """
    session.no_table("elect")
    if listen == (proposal is not None):
        raise usage("elect: give either a proposal or --listen")
    if proposal is None:
        await observe(session, os.fsencode(name))
    else:
        await campaign(session, os.fsencode(name), os.fsencode(proposal))


async def campaign(session: Session, name: bytes, proposal: bytes) -> None:
    with stopping() as stopped:
        async with session.client() as client, client.election(name) as election:
            await unless(stopped, election.campaign(proposal))
            write_result(await client.get(election.key), session.write_out)
            flush()
            if not await until(stopped, election.lost()):
                raise Failure("the cluster did not hear from kvctl in time: another candidate may lead by now")


async def observe(session: Session, name: bytes) -> None:
    from kvstore.client import lock_queue

    async with session.client() as client:
        async for found in lock_queue.observe(client, name):
            write_result(found, session.write_out)
            flush()

"""`kvctl lock` and `kvctl elect`. Both handle SIGINT and SIGTERM, so that they can release the lock or resign."""

import asyncio
import os
import signal
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.kvctl.context import Context, NoTable
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import flush
from kvstore.kvctl.printers import write_result

if TYPE_CHECKING:
    from kvstore.client import Lock
    from kvstore.client.recipes.lock_base import LockBase


STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

type StopSignal = asyncio.Future[signal.Signals]

LOCK_LOST_MESSAGE: Final = "the lock was lost: kvctl could not renew its lease"
LEADERSHIP_LOST_MESSAGE: Final = "kvctl could not renew its lease: another candidate may now be the leader"


@contextmanager
def catching_stop_signals() -> Iterator[StopSignal]:
    """Catch SIGINT and SIGTERM within the block. The first signal becomes the result of the yielded future."""
    loop = asyncio.get_running_loop()
    stop_signal: StopSignal = loop.create_future()
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, _record_first_signal, stop_signal, number)
    try:
        yield stop_signal
    finally:
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)


def _record_first_signal(stop_signal: StopSignal, number: signal.Signals) -> None:
    if not stop_signal.done():
        stop_signal.set_result(number)


async def run_unless_stopped[T](stop_signal: StopSignal, work: Coroutine[Any, Any, T]) -> T:
    """Return the result of `work`. If a signal arrives first, cancel `work` and raise CancelledError."""
    task = asyncio.create_task(work)
    try:
        await wait_for_any(task, stop_signal)
    finally:
        task.cancel()  # does nothing if the task has finished
    return await task


def _watch_lease(held: LockBase) -> asyncio.Task[None]:
    """Return a task that ends with the lease. Unlike `lost`, it leaves the release to report a loss that comes late."""
    return asyncio.create_task(held._session._wait_until_lost())


async def _hold_until_stopped(stop_signal: StopSignal, held: LockBase, message: str) -> None:
    """Wait for a signal. If the lease is lost first, raise Failure with the message and the cause."""
    task = _watch_lease(held)
    try:
        await wait_for_any(task, stop_signal)
    finally:
        task.cancel()
    if not stop_signal.done():
        raise Failure(f"{message} ({held._session._loss})")


async def wait_for_any(*futures: asyncio.Future[Any]) -> None:
    """Wait until any of the futures is done."""
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def lock(
    context: NoTable,
    name: Annotated[str, typer.Argument(help="Name of the lock. The holder and each waiter have a key under NAME/.")],
    command: Annotated[
        list[str] | None,
        typer.Argument(help="Command to run while the lock is held. Write -- before it if it has options."),
    ] = None,
    ttl: Annotated[
        int,
        typer.Option(
            min=1, help="TTL of the lock's lease in seconds. The lock is lost if the lease is not renewed in time."
        ),
    ] = 10,
) -> None:
    """Acquire a lock, and hold it while a command runs or until Ctrl-C.

    The lock is compatible with `etcdctl lock`. The command's environment has ETCD_LOCK_KEY and ETCD_LOCK_REV, and kvctl
    exits with the command's exit code. If the lock is lost, the command receives SIGTERM.

    Examples:

    kvctl lock nightly ./backup.sh

    kvctl lock nightly -- rsync -a data/ backup/

    kvctl lock nightly
    """
    code = 0
    with catching_stop_signals() as stop_signal:
        async with AsyncExitStack() as stack:
            acquiring = stack.enter_async_context(context.client.lock(os.fsencode(name), ttl))
            acquired_lock = await run_unless_stopped(stop_signal, acquiring)
            if command:
                code = await run_locked(acquired_lock, command, stop_signal)
            else:
                write_result(await context.client.get(acquired_lock.key), context.write_out)
                flush()
                await _hold_until_stopped(stop_signal, acquired_lock, LOCK_LOST_MESSAGE)
    if code:
        raise typer.Exit(code)


async def run_locked(acquired_lock: Lock, command: list[str], stop_signal: StopSignal) -> int:
    """Run the command and return its exit code, or 128 plus the signal number if a signal killed it."""
    if stop_signal.done():
        raise asyncio.CancelledError
    variables = {"ETCD_LOCK_KEY": os.fsdecode(acquired_lock.key), "ETCD_LOCK_REV": str(acquired_lock.header.revision)}
    try:
        process = await asyncio.create_subprocess_exec(*command, env={**os.environ, **variables})
    except OSError as error:
        raise Failure(f"{command[0]}: {error.strerror}") from None
    exited = asyncio.create_task(process.wait())
    lost = _watch_lease(acquired_lock)
    await wait_for_any(exited, lost, stop_signal)
    if stop_signal.done():
        # SIGINT is not forwarded, because the terminal sends it to the command too.
        if stop_signal.result() is signal.SIGTERM:
            terminate(process)
        await wait_for_any(exited, lost)
    if not exited.done():  # the lock was lost while the command was running
        terminate(process)
        await exited
        raise Failure(f"{LOCK_LOST_MESSAGE} ({acquired_lock._session._loss})")
    lost.cancel()
    code = exited.result()
    return code if code >= 0 else 128 - code  # asyncio reports death by signal N as -N


def terminate(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()


async def elect(
    context: NoTable,
    name: Annotated[str, typer.Argument(help="Name of the election. Each candidate has a key under NAME/.")],
    proposal: Annotated[str | None, typer.Argument(help="The value to publish as leader, such as an address.")] = None,
    listen: Annotated[bool, typer.Option("--listen", "-l", help="Only observe: print each leader's proposal.")] = False,
) -> None:
    """Campaign in an election and lead until Ctrl-C, or observe who leads.

    The election is compatible with `etcdctl elect`.

    Examples:

    kvctl elect scheduler 10.0.0.1:8080

    kvctl elect scheduler --listen
    """
    has_proposal = proposal is not None
    if listen == has_proposal:  # both were given, or neither was
        raise usage("elect: give either a proposal or --listen")
    if proposal is None:
        await observe(context, os.fsencode(name))
    else:
        await campaign(context, os.fsencode(name), os.fsencode(proposal))


async def campaign(context: Context, name: bytes, proposal: bytes) -> None:
    with catching_stop_signals() as stop_signal:
        async with context.client.election(name) as election:
            await run_unless_stopped(stop_signal, election.campaign(proposal))
            write_result(await context.client.get(election.key), context.write_out)
            flush()
            await _hold_until_stopped(stop_signal, election, LEADERSHIP_LOST_MESSAGE)


async def observe(context: Context, name: bytes) -> None:
    from kvstore.client.recipes import lock_queue

    async for leader in lock_queue.observe(context.client, name):
        write_result(leader, context.write_out)
        flush()

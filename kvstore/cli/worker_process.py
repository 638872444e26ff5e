"""Runs a `kvstore worker` process: its event loop and its exit.

An abandoned call of `asyncio.to_thread` frees its slot, up to a total of 1,000 threads. Threads that the app has left
running delay the exit by at most five seconds. Children and the keeper ignore SIGTERM and Ctrl-C, so these signals may
be sent to all of the worker's processes, as systemd does.
"""

import asyncio
import os
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn, final

from kvstore.cli.process import end
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError
from kvstore.common.event_loop import allow_open_connections, loop_factory
from kvstore.tasks import Worker
from kvstore.tasks.worker.command import run_until_done, run_worker
from kvstore.tasks.worker.reload import Sources

EXIT_SECONDS: Final = 5.0  # how long the exit waits for leftover asyncio tasks and threads
CALLS_MAX: Final = min(32, (os.cpu_count() or 1) + 4)  # maximum concurrent `to_thread` calls, as in asyncio
THREADS_MAX: Final = 1000  # includes the threads of calls that nobody awaits any more


@final
class Threads(ThreadPoolExecutor):
    """The executor behind `asyncio.to_thread`. Calls that nobody awaits do not count towards its concurrency limit.

    A call can keep hanging after its task has timed out. asyncio's default executor counts such calls, so a few of them
    would block all later calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(max_workers=THREADS_MAX, thread_name_prefix="asyncio")
        self._loop = loop
        self._slots = asyncio.Semaphore(CALLS_MAX)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(self._call(partial(function, *args, **kwargs)), self._loop)

    async def _call[T](self, function: Callable[[], T]) -> T:
        async with self._slots:  # cancelling the call frees its slot, even if its thread keeps running
            return await asyncio.wrap_future(super().submit(function))


def run(worker: Worker, sources: Sources | None) -> int:
    """Run the worker until a signal stops it, and return the exit code. Restart the process if `sources` change."""
    new_loop = loop_factory() or asyncio.new_event_loop
    loop = new_loop()
    loop.set_default_executor(Threads(loop))
    code = 0
    try:
        run_worker(loop, worker, sources)
    except BaseException as error:
        _print_error(error)
        code = 1

    has_stuck_tasks = worker.has_running_threads or worker.abandoned
    if has_stuck_tasks or not run_until_done(loop, _clean_up()):
        _exit_now(code)  # a normal exit would wait forever for a task function that hangs
    allow_open_connections()
    loop.close()
    # Python waits for all non-daemon threads before it exits. The watchdog limits that wait.
    watchdog = threading.Timer(EXIT_SECONDS, _exit_despite_threads, [code])
    watchdog.daemon = True
    watchdog.start()
    return code


def _exit_despite_threads(code: int) -> None:
    """Exit if Python is still waiting for threads that the app has started."""
    main_thread = threading.main_thread()
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main_thread]
    if names:
        with suppress(OSError, ValueError):
            print(f"kvstore: exiting although these threads still run: {', '.join(names)}", file=sys.stderr)
        _exit_now(code)


def _exit_now(code: int) -> NoReturn:
    """Flush stdout and stderr, and exit without waiting for other threads."""
    try:
        end(code)
    finally:
        os._exit(code)  # reached if a task has closed stdout or stderr, which makes `end` raise SystemExit


def _print_error(error: BaseException) -> None:
    if isinstance(error, asyncio.CancelledError):
        print("kvstore: a hook or library cancelled the worker's own asyncio tasks", file=sys.stderr)
    elif isinstance(error, InvalidOption):
        print(f"kvstore: {error.message}", file=sys.stderr)
    elif isinstance(error, ClientError):
        print(f"kvstore: the cluster rejected this worker: {error.message}", file=sys.stderr)
    else:
        traceback.print_exception(error)


async def _clean_up() -> bool:
    """Clean up the loop as `asyncio.run` does, but with a time limit. Return whether the cleanup finished."""
    loop = asyncio.get_running_loop()
    other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in other_tasks:
        task.cancel()

    async def finish() -> None:
        await asyncio.gather(*other_tasks, return_exceptions=True)
        await loop.shutdown_asyncgens()
        await loop.shutdown_default_executor()

    done, _ = await asyncio.wait([loop.create_task(finish())], timeout=EXIT_SECONDS)
    return bool(done)

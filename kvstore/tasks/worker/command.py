"""Runs a worker for `kvstore worker` and `manage.py kvstore_worker`, until something tells it to stop."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from kvstore.tasks.attempt.signals import on_stop_signals
from kvstore.tasks.worker import Worker
from kvstore.tasks.worker.reload import Sources

POLL_SECONDS: Final = 0.05


def run_worker(
    loop: asyncio.AbstractEventLoop, worker: Worker, sources: Sources | None, *, is_batch: bool = False
) -> None:
    """Run the worker until a signal stops it, and raise its error if it has one. A second signal exits at once.

    sources: restart the process when these change.
    is_batch: also stop when no task is due or running, and fail if the cluster is unreachable.
    """
    is_signalled = False

    def stop() -> None:
        with suppress(RuntimeError):  # the loop may be closed already
            loop.call_soon_threadsafe(worker.stop)

    def on_signal() -> None:
        nonlocal is_signalled
        if is_signalled:
            os._exit(1)
        is_signalled = True
        stop()

    async def work() -> None:
        async with worker._app:
            if is_batch:
                await _run_batch(worker)
            else:
                await worker.run()

    if threading.current_thread() is threading.main_thread():  # no other thread can set signal handlers
        on_stop_signals(on_signal)
    if sources is not None:
        sources.on_change(stop)
    run_until_done(loop, work())
    if sources is not None and not is_signalled:
        sources.restart()


def run_until_done[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    task = loop.create_task(work)
    # `task.done()` becomes true before `finish` has run. Returning then would leave a call of `loop.stop` pending for
    # the loop's next user.
    is_done = False

    def finish(_: object) -> None:
        nonlocal is_done
        is_done = True
        loop.stop()

    task.add_done_callback(finish)
    while not is_done:
        # A `sys.exit` in the app's callbacks or asyncio tasks stops the event loop. If so, restart the loop.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
    return task.result()


async def _run_batch(worker: Worker) -> None:
    working = asyncio.create_task(worker.run())
    try:
        while not working.done() and await _has_work(worker):
            await asyncio.wait([working], timeout=POLL_SECONDS)
    finally:
        worker.stop()
        await working


async def _has_work(worker: Worker) -> bool:
    for queue in await worker._app.client.tasks.queues():
        if queue.name not in worker._queues:
            continue
        is_due = queue.waiting and not queue.paused
        if queue.running or is_due:
            return True
    return False

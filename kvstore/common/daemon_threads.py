"""The threads that wait for a backup folder or an object store.

An object store that hangs must neither occupy the threads that flush the state nor keep the process from exiting, so
`ThreadPoolExecutor` cannot be used. Threads are reused, the most recently used one first. The reason is that glibc
keeps a thread's freed buffers in that thread's arena: with a new thread for each call, every arena would end up with
tens of MB.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, Final

Inbox = SimpleQueue[tuple[Callable[[], Any], Future[Any]]]

_idle: Final[list[Inbox]] = []  # the inboxes of the threads that wait for work
os.register_at_fork(after_in_child=_idle.clear)  # a child process inherits no threads


async def in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a daemon thread. If the caller is cancelled, the work continues."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()  # a running future cannot be cancelled, so the thread can always set it
    try:
        inbox = _idle.pop()
    except IndexError:
        inbox = Inbox()
        threading.Thread(target=_serve, args=(inbox,), name="log shipping", daemon=True).start()
    inbox.put((work, done))
    return await asyncio.wrap_future(done)


def _serve(inbox: Inbox) -> None:
    while True:
        # The job is held only by this call, so an idle thread keeps neither it nor its result alive.
        _run(inbox, *inbox.get())


def _run[T](inbox: Inbox, work: Callable[[], T], done: Future[T]) -> None:
    """Run one job. The thread is marked idle before the result is set, so that the caller's next job can reuse it."""
    try:
        result = work()
    except Exception as error:  # the error is passed on to the caller
        _idle.append(inbox)
        done.set_exception(error)
    else:
        _idle.append(inbox)
        done.set_result(result)

"""The clients of a process. Celery makes many connections and backends, and all with the same URL share one client."""

import time
from collections.abc import Callable, Coroutine
from functools import cache
from typing import Any, Final, TypeVar

from celery._state import get_current_worker_task

from kvstore.client import Client
from kvstore.client.blocking import LoopThread, loop_thread
from kvstore.client.errors import ClientError, NoSpace, Overloaded, QuotaExceeded, Unavailable
from kvstore.client.logs import Logger

R = TypeVar("R")

RETRY_SECONDS: Final = 0.2
TASK_RETRY_SECONDS: Final = 1.0

log = Logger(__name__)


def run(url: str, call: Callable[[Client], Coroutine[Any, Any, R]], *, waits_for_room: bool = False) -> R:
    """Run an idempotent call with the URL's client on the process's background loop, and return its result.

    Inside a task, the call is retried through any outage. If it raised, Celery would acknowledge the task's message
    although its result or the next task of its chain is missing.

    waits_for_room: in a task, also wait while the store is full or a quota is used up.
    """
    thread = loop_thread()
    while True:
        try:
            return thread.run(call(client_on(thread, url)))
        except ClientError as error:
            lacks_room = isinstance(error, NoSpace | QuotaExceeded)
            is_transient = is_outage(error) or (waits_for_room and lacks_room)
            if not (is_transient and _is_in_task()):
                raise
            log.warning("task waits for the cluster", reason=error.message)
        time.sleep(TASK_RETRY_SECONDS)


def _is_in_task() -> bool:
    task = get_current_worker_task()
    return task is not None and not task.request.is_eager


@cache
def client_on(thread: LoopThread, url: str) -> Client:
    """Return the client for a URL. A forked child has a new thread, and so gets a new client."""
    return Client(url)


def is_outage(error: BaseException) -> bool:
    """Whether the same request may succeed later without anybody's help."""
    return isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace)

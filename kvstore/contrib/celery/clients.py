"""The clients of a process. Celery makes many connections and backends, and all with the same URL share one client."""

import time
from collections.abc import Callable, Coroutine
from functools import cache
from typing import Any, Final

from celery._state import get_current_worker_task

from kvstore.client import Client
from kvstore.client.background_loop import LoopThread, loop_thread
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import ClientError, NoSpace, Overloaded, QuotaExceeded, Unavailable
from kvstore.client.logs import Logger
from kvstore.contrib.celery import callers, outcomes

RETRY_SECONDS: Final = 0.2
TASK_RETRY_SECONDS: Final = 1.0

log = Logger(__name__)


def run[R](url: str, call: Callable[[Client], Coroutine[Any, Any, R]], *, is_result: bool = False) -> R:
    """Run an idempotent call with the URL's client on the process's background loop, and return its result.

    Inside a task, the call is retried through any outage, and work under way also while the store is full. If it
    raised, Celery would acknowledge the task's message although its result or the next task of its chain is missing.

    is_result: the call is the result backend's, which also waits while a quota is used up.
    """
    thread = loop_thread()
    client = client_on(thread, url)
    while True:
        try:
            return thread.run(call(client))
        except ClientError as error:
            if not (is_in_task() and _should_wait(error, is_result)):
                raise
            log.warning("task waits for the cluster", reason=error.message)
        time.sleep(TASK_RETRY_SECONDS)


def _should_wait(error: ClientError, is_result: bool) -> bool:
    if is_result and isinstance(error, NoSpace | QuotaExceeded):
        return True
    if isinstance(error, NoSpace):
        return is_under_way()
    return isinstance(error, (*OUTAGE_ERRORS, Overloaded))


def is_in_task() -> bool:
    """Whether the caller runs a task, or records its outcome for the worker's main process."""
    task = get_current_worker_task()
    return outcomes.is_recording() or (task is not None and not task.request.is_eager)


def is_under_way() -> bool:
    """Whether the caller's message continues a task. What a task's own code sends is new work."""
    if outcomes.is_deferring() or outcomes.is_recording():
        return True
    return is_in_task() and callers.is_continuing_task()


@cache
def client_on(thread: LoopThread, url: str) -> Client:
    """Return the client for a URL. A forked child has a new thread, and so gets a new client."""
    client = Client(url)
    client._watches.stays_open = True  # each wait for a result is a short watch
    return client


def is_outage(error: BaseException) -> bool:
    """Whether the same request may succeed later without anybody's help."""
    return isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace)

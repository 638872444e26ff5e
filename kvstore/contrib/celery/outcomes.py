"""Records the outcomes that a worker's main process decides, such as that a task has expired or timed out.

An error there would end the worker, and a wait would stop its main loop. So a thread makes their writes in order, and
waits for the cluster as a task does. Celery's code and the errbacks stay in the caller's thread, which goes on without
a write that the cluster has not taken in time.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from queue import Queue
from threading import Event, Thread
from typing import Any, Final, final

from celery.signals import worker_shutdown
from celery.worker import state

from kvstore.client.logs import Logger

WAIT_SECONDS: Final = 1.0

log = Logger(__name__)


@dataclass(slots=True)
class Outcome:
    """One write of a task's outcome."""

    task_id: str
    write: Callable[[], Any]
    then: Callable[[Any], object] | None = None  # takes what `write` returns
    response: Future[Any] = field(default_factory=Future)  # cancelled if the worker has gone on without it
    done: Event = field(default_factory=Event)


_task_id: Final[ContextVar[str | None]] = ContextVar("task_id", default=None)  # set in the worker's own thread
_current: Final[ContextVar[Outcome | None]] = ContextVar("outcome", default=None)  # set in the recorder's thread


@contextmanager
def deferring(task_id: str) -> Iterator[None]:
    """Let `write` defer the writes of this block, and keep the block's errors from ending the worker."""
    token = _task_id.set(task_id)
    try:
        yield
    except Exception:
        log.exception("cannot record the outcome of a task", task=task_id)
    finally:
        _task_id.reset(token)


def write[R](request: Callable[[], R], then: Callable[[R], object] | None = None) -> None:
    """Make a request, and pass its response to `then`. Inside `deferring`, both may be left to the recorder."""
    task_id = _task_id.get()
    if task_id is not None:
        recorder_of(os.getpid()).record(Outcome(task_id, request, then))
        return
    response = request()
    if then is not None:
        then(response)


def is_deferring() -> bool:
    return _task_id.get() is not None


def is_recording() -> bool:
    return _current.get() is not None


def is_recording_late() -> bool:
    """Whether the worker has gone on without the current write, so that its task may have run again."""
    outcome = _current.get()
    return outcome is not None and outcome.response.cancelled()


@final
class Recorder:
    def __init__(self) -> None:
        # A limit would drop writes, or stop the main loop, whose consuming makes room in a full store. If the cluster
        # is the broker too, its messages bound the queue: it delivers none in an outage, and takes none when full.
        self._waiting: Queue[Outcome] = Queue()
        self._newest_done: Event | None = None
        self._recorded = 0
        self._stalled_at: int | None = None  # the value of `_recorded` when the last wait that timed out began
        Thread(target=self._run, name="kvstore-celery-outcomes", daemon=True).start()
        worker_shutdown.connect(self._finish)

    def record(self, outcome: Outcome) -> None:
        """Make a write. While the cluster takes writes, wait for it, and raise its error if it is refused."""
        recorded = self._recorded
        seconds = 0 if recorded == self._stalled_at else WAIT_SECONDS
        self._waiting.put(outcome)
        self._newest_done = outcome.done
        try:
            outcome.done.wait(seconds)
        finally:  # a signal handler may raise
            is_late = outcome.response.cancel()
        if is_late:
            self._stalled_at = recorded
            return
        response = outcome.response.result()
        if outcome.then is not None:
            outcome.then(response)

    def _run(self) -> None:
        _task_id.set(None)  # a thread may inherit the context
        while True:
            outcome = self._waiting.get()
            _current.set(outcome)
            try:
                self._write(outcome)
            except BaseException:  # a chord's errback may raise anything, even SystemExit
                log.exception("cannot record the outcome of a task", task=outcome.task_id)
            self._recorded += 1
            outcome.done.set()

    def _write(self, outcome: Outcome) -> None:
        """Make a write, and leave its response or its error to the worker if that still waits."""
        try:
            response = outcome.write()
        except Exception as error:
            if not outcome.response.set_running_or_notify_cancel():
                raise
            outcome.response.set_exception(error)
            return
        if outcome.response.set_running_or_notify_cancel():
            outcome.response.set_result(response)
        elif outcome.then is not None:
            outcome.then(response)

    def _finish(self, **_: object) -> None:
        """Wait for the deferred writes, as a warm shutdown waits for running tasks. A cold shutdown gives them up."""
        is_logged = False
        while self._newest_done is not None and not self._newest_done.wait(WAIT_SECONDS):
            # Celery stores an exit code here, which may be 0.
            if state.should_terminate is not None and state.should_terminate is not False:
                log.error("stopping although outcomes wait for the cluster", count=self._waiting.qsize() + 1)
                return
            if not is_logged:
                is_logged = True
                log.warning(
                    "shutdown waits until the cluster takes the outcomes of tasks; a cold shutdown loses them",
                    count=self._waiting.qsize() + 1,
                )


@cache
def recorder_of(_process_id: int) -> Recorder:
    return Recorder()

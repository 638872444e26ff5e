"""Records the outcomes that a worker's main process decides, such as that a task has expired or timed out.

An error there would end the worker, and a wait would stop its main loop. So a thread records them in order, with their
chords and errbacks, and waits for the cluster as a task does.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from queue import Full, Queue
from threading import Event, Thread
from typing import Final, final

from celery.signals import worker_shutdown

from kvstore.client.logs import Logger

WAIT_SECONDS: Final = 1.0
SHUTDOWN_SECONDS: Final = 10.0
OUTCOMES_MAX: Final = 1000

log = Logger(__name__)


@dataclass(slots=True)
class Outcome:
    task_id: str
    write: Callable[[], object]
    done: Event = field(default_factory=Event)
    is_late: bool = False  # the worker has gone on without it, so the task may have run again


_current: Final[ContextVar[Outcome | None]] = ContextVar("outcome", default=None)


def is_recording() -> bool:
    return _current.get() is not None


def is_recording_late() -> bool:
    outcome = _current.get()
    return outcome is not None and outcome.is_late


@final
class Recorder:
    def __init__(self) -> None:
        self._waiting: Queue[Outcome] = Queue(OUTCOMES_MAX)
        self._newest_done: Event | None = None
        self._recorded = 0
        self._stalled_at: int | None = None  # the value of `_recorded` when the last wait that timed out began
        Thread(target=self._run, name="kvstore-celery-outcomes", daemon=True).start()
        worker_shutdown.connect(self._finish)

    def record(self, outcome: Outcome) -> None:
        """Record an outcome. While the cluster takes them, wait for it, so that outcomes do not pile up."""
        recorded = self._recorded
        seconds = 0 if recorded == self._stalled_at else WAIT_SECONDS
        try:
            self._waiting.put_nowait(outcome)
        except Full:
            log.error("too many outcomes wait for the cluster; dropping this one", task=outcome.task_id)
            return
        self._newest_done = outcome.done
        if not outcome.done.wait(seconds):
            outcome.is_late = True
            self._stalled_at = recorded

    def _run(self) -> None:
        while True:
            outcome = self._waiting.get()
            _current.set(outcome)
            try:
                outcome.write()
            except BaseException:  # an errback may raise anything, even SystemExit
                log.exception("cannot record the outcome of a task", task=outcome.task_id)
            self._recorded += 1
            outcome.done.set()

    def _finish(self, **_: object) -> None:
        if self._newest_done is not None and not self._newest_done.wait(SHUTDOWN_SECONDS):
            log.error("stopping although outcomes wait for the cluster", count=self._waiting.qsize() + 1)


@cache
def recorder_of(_process_id: int) -> Recorder:
    return Recorder()

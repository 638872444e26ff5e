"""Decides what happens when a workflow's function does I/O outside a step, which each replay would repeat.

    opening a socket or a subprocess       fails the run
    awaiting a call of kvstore's client    is tolerated, with a warning
    `asyncio.to_thread`                    is tolerated

A dry run, which only tests whether the code fits a journal, may forbid even the tolerated I/O. It then ends undecided.
"""

from typing import Protocol, final

from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.branches import Branches
from kvstore.tasks.workflows.errors import UNDECIDED, io_failure
from kvstore.tasks.workflows.journal import Journal

log = Logger(__name__)


class GuardedRun(Protocol):
    journal: Journal
    is_closed: bool

    def stop(self, reason: Failure) -> BaseException:
        """End the run's attempt, and return the exception to raise in the workflow's function."""


@final
class IoGuard:
    def __init__(self, run: GuardedRun, branches: Branches) -> None:
        self._run = run
        self._branches = branches  # the run's asyncio tasks
        self._warned_lines: set[str] = set()

    def fail_run(self, what: str) -> BaseException:
        """Fail the run, and return the exception to raise. `what` is a phrase such as "uses the client's watch"."""
        line = self._branches.current().calling_line()
        return self._run.stop(io_failure(what, line))

    def raise_if_forbidden(self) -> None:
        """Stop a run that may do no I/O at all."""
        if not self._run.journal.store.allows_io or self._run.is_closed:
            raise self._run.stop(UNDECIDED)

    def warn_once_per_line(self, call: str) -> None:
        line = self._branches.current().calling_line()
        if line in self._warned_lines:
            return
        self._warned_lines.add(line)
        run_id = self._run.journal.store.id
        log.warning("workflow does I/O outside a step; each replay repeats it", task=run_id, call=call, line=line)

"""Decides what happens when a workflow's function does I/O outside a step, which each replay would repeat.

    opening a socket or a subprocess    fails the run
    a write with kvstore's client       fails the run, unless an older release has taken the run past it
    another call of that client         is tolerated, with a warning
    `asyncio.to_thread`                 is tolerated

A dry run, which only tests whether the code fits a journal, forbids even the tolerated I/O. It then ends undecided.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Any, Final, NoReturn, Protocol, final

from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.errors import UNDECIDED, io_failure
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branches

log = Logger(__name__)

_IO_PREFIXES: Final = ("sock_", "create_", "connect_", "subprocess_", "add_", "getaddr", "getname", "start_")


class RefusedWrite(Exception):
    """Ends a call of the client before its write is sent."""


class _Replay(Protocol):
    @property
    def is_in_past(self) -> bool: ...


class GuardedRun(Protocol):
    journal: Journal
    is_closed: bool

    @property
    def replay(self) -> _Replay: ...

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
        if self._run.journal.store.is_dry or self._run.is_closed:
            raise self._run.stop(UNDECIDED)

    def refuse_write(self) -> None:
        """Called on the worker's event loop, before the client sends a write for the workflow's function."""
        if not self._run.replay.is_in_past:
            raise RefusedWrite

    def warn_once_per_line(self, call: str) -> None:
        line = self._branches.current().calling_line()
        if line in self._warned_lines:
            return
        self._warned_lines.add(line)
        run_id = self._run.journal.store.id
        log.warning("workflow does I/O outside a step; each replay repeats it", task=run_id, call=call, line=line)


def refuse_io_methods[LoopT: type](loop_class: LoopT) -> LoopT:
    """Make the I/O methods that an event loop class inherits, such as `sock_recv`, call its `io_guard.fail_run`."""
    inherited_names = vars(AbstractEventLoop).keys() - vars(loop_class).keys()
    for name in inherited_names:
        if name.startswith(_IO_PREFIXES):
            setattr(loop_class, name, _refusing_method(name))
    return loop_class


def _refusing_method(name: str) -> Callable[..., NoReturn]:
    def refuse(loop: Any, *_: object, **__: object) -> NoReturn:
        raise loop.io_guard.fail_run(f"uses the event loop's {name}")

    return refuse

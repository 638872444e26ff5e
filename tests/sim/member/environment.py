"""Environment: the virtual time, the networks and the trace of one run.

An exception that nobody handles fails the run, in whichever process, and so does a logged error.
"""

import asyncio
import logging
import traceback
import zlib
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import structlog
from structlog.typing import EventDict

from raft.testing.loop import MILLISECOND, Process, SimLoop, Stuck
from tests.sim.member.knobs import knobs
from tests.sim.member.machine import simulated_machine
from tests.sim.member.marks import MARKS
from tests.sim.member.network import Network
from tests.sim.member.options import Options
from tests.sim.member.tcp import Tcp
from tests.sim.member.threads import Threads

_ONLY_SHOWN: Final = frozenset({"client", "log", "violation"})  # these events are in the trace, but not in the hash
_LOUD: Final = frozenset({"error", "critical", "exception"})


class Violation(AssertionError):
    pass


class Environment:
    def __init__(self, options: Options, path: Path, trace: list[str] | None) -> None:
        self.options = options
        self.path = path
        self.loop = SimLoop()
        self.jumped = 0  # the sum of the jumps of time
        self.injected: Counter[str] = Counter()
        self.marks: Counter[str] = Counter()
        self.hash = 0  # a hash of the run's events, to check determinism
        self.tracing = trace is not None
        self._trace = trace
        self.calm = False  # True once the faults are over
        self.complaints: list[str] = []
        self.warnings: list[tuple[Process, str]] = []  # those that the processes have logged
        # Parts of errors that may be logged. A member's fatal error is judged when its process exits.
        self.expected_errors = [" dies: ", " dies while applying"]
        self.network = Network(options, self.loop, self.injected)
        self.tcp = Tcp(options, self.loop)
        self.threads = Threads(self.loop)

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run `main` on the simulated machine, and end all processes. Raises Violation."""
        with (
            self._logging(),
            simulated_machine(self.loop, self.tcp, self.threads, self.options.seed),
            knobs(self.options),
        ):
            asyncio.set_event_loop(self.loop)
            try:
                return self.loop.run_until_complete(self._watch(main))
            except Stuck as error:
                raise Violation(str(error)) from error
            finally:
                self.note("end", f"after {self.loop.turns} turns")
                final = self.hash, self.marks.copy()
                self._trace = None  # the processes' `finally` blocks run now
                asyncio.set_event_loop(None)
                self.threads.close()
                with patch("sys.unraisablehook", lambda _: None):
                    self.loop.bury()
                self.hash, self.marks = final

    async def _watch[T](self, main: Coroutine[Any, Any, T]) -> T:
        loop = self.loop
        running = loop.root.spawn(main)
        while not (running.done() or loop.errors or self.complaints):
            await asyncio.wait([running], timeout=0.25)
            # The workflow engine looks through all tasks, so those that have finished must not stay alive.
            loop.every_task = [task for task in loop.every_task if not task.done() or task._log_traceback]
        for process, context in loop.errors:
            self._report(process, context["message"], context.get("exception"))
        if not self.complaints:
            self.check_tasks_of(*[task.process for task in loop.every_task if task.process.alive])
        if self.complaints:
            raise Violation("\n".join(self.complaints))
        return running.result()

    def check_tasks_of(self, *processes: Process) -> None:
        """Report what asyncio would report when it collects their tasks."""
        for task in self.loop.every_task:
            if task._log_traceback and task.process in processes and task.has_told_its_waiters:
                self._report(task.process, "nobody has retrieved a task's exception", task.exception())

    def _report(self, process: Process, message: str, error: BaseException | None) -> None:
        if isinstance(error, Violation):
            self.complain(str(error))
        else:
            details = "".join(traceback.format_exception(error))
            self.complain(f"{process.name} has an unhandled {type(error).__name__}\n{message}\n{details}")

    def note(self, event: str, detail: str = "", *, member: str = "-", term: str = "-", log: str = "") -> None:
        """Add an event to the trace and the hash. `Member.note` supplies the `member`, `term` and `log` columns."""
        line = f"{self.loop.now / MILLISECOND:11.3f} {member:>4} {event:<14} {term:>6} {log:<24} {detail}"
        if event not in _ONLY_SHOWN:
            self.hash = zlib.crc32(line.encode(), self.hash)
        if self._trace is not None:
            self._trace.append(line)

    def mark(self, name: str) -> None:
        assert name in MARKS, f"no such mark: {name}"
        self.marks[name] += 1

    def complain(self, *texts: str) -> None:
        for text in [text for text in texts if text not in self.complaints][: 10 - len(self.complaints)]:
            self.complaints.append(text)
            self.note("violation", text.splitlines()[0])

    # The processes' logs

    @contextmanager
    def _logging(self) -> Iterator[None]:
        def process_event(logger: object, level: str, event: EventDict) -> str:
            self._log(level, " ".join([str(event.pop("event")), *(f"{key}={value}" for key, value in event.items())]))
            raise structlog.DropEvent

        handler = logging.Handler()
        handler.emit = lambda record: self._log(record.levelname.lower(), handler.format(record))
        before = structlog.get_config() if structlog.is_configured() else None
        structlog.configure([structlog.processors.format_exc_info, process_event], structlog.BoundLogger)
        try:
            with (
                patch.multiple(logging.getLogger("raft"), propagate=False, handlers=[handler], level=logging.INFO),
                patch.multiple(logging.getLogger("kvstore"), propagate=False, handlers=[handler]),
            ):
                yield
        finally:
            structlog.reset_defaults()
            if before is not None:
                structlog.configure(**before)

    def _log(self, level: str, text: str) -> None:
        process = self.loop.current
        if not process.alive or self.threads.is_outside:
            return
        if level == "warning":
            self.warnings.append((process, text))
        if level in _LOUD and not any(expected in text for expected in self.expected_errors):
            self.complain(f"{process.name} logged an error: {text}")
        elif "gentle" in self.options.kinds and "worker lease expired" in text:
            self.complain(f"{process.name} has lost its lease without a cause")
        elif self.tracing:
            self.note("log", text.replace(str(self.path), ""), member=process.name)

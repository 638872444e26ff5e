"""RealTestbed: runs the workloads of tests/support/workloads in the client process, against real members.

The workloads set their own pace and record no calls. The clients of `register` run beside them, so `--clients`,
`--rate`, `--operations` and the verdicts `operations`, `revisions` and `availability` refer to those clients.
"""

import asyncio
import gc
import logging
import random
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import Context
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvstore.client import Client
from kvstore.tasks.processes.keeper import Keeper
from tests.jepsen.loop import PROCESS, Process
from tests.jepsen.record import PROGRAMS, Writer
from tests.support.workloads.base import Workload
from tests.support.workloads.testbed import Program, Testbed

LIFE_SECONDS = (2.0, 16.0)  # the time between two faults of one supervised program
PAUSE_SECONDS = (1.0, 5.0)  # many pauses outlast a worker's lease, so that it continues with stale attempts
RESTART_SECONDS = (0.1, 1.0)
PATIENCE = 60.0  # the seconds that each step without faults may take
TIMEOUTS = (1.5, 5.0, PATIENCE)


class RealTestbed(Testbed):
    """It needs a `ProcessLoop`, and reports through the history, which checkers/programs.py reads."""

    def __init__(self, seed: int, endpoints: Sequence[str], faults: Sequence[str], writer: Writer) -> None:
        self.seed = seed
        self.faults = frozenset({"kill_program", "pause_program", *faults})
        self.has_true_time = self.faults.isdisjoint({"drift", "skew"})
        self._endpoints = endpoints
        self._writer = writer
        self._rng = random.Random(f"{seed}/testbed")
        self._is_set_up = False
        self._has_failed = False
        self._workloads: dict[Workload, Process] = {}
        self._processes: list[Process] = []
        self._supervisors: list[asyncio.Task[None]] = []
        self._checks: Counter[str] = Counter()

    def now(self) -> float:
        return time.monotonic()

    def client_settings(self, user: str) -> dict[str, Any]:
        # A set-up or a check expects no timeout, however busy the machine is.
        timeout = self._rng.choice(TIMEOUTS) if self._is_set_up and not self.is_stopping else PATIENCE
        return {"endpoints": self._rng.sample(self._endpoints, len(self._endpoints)), "timeout": timeout}

    def adopt(self, client: Client, user: str) -> None:
        """No fault here uses the programs' clients."""

    # Reports

    def complain(self, text: str) -> None:
        self._has_failed = True
        self._record("complaint", text)

    def mark(self, name: str) -> None:
        self._record("mark", name)

    def note(self, text: str) -> None:
        self._record("note", text)

    def _record(self, kind: str, value: object, process: Process | None = None) -> None:
        process = process or PROCESS.get()
        self._writer.line(PROGRAMS, "info", kind, process.name if process else "testbed", value)

    def _judge_error(self, record: logging.LogRecord) -> None:
        """asyncio logs the exceptions of callbacks, and of tasks that nobody awaits."""
        text = logging.Formatter().format(record)
        is_expected = any(part in text for workload in self._workloads for part in workload.expected_errors)
        if record.name == "asyncio" or not is_expected:
            self.complain(f"logged an error: {text}")

    # Processes

    def start(self, name: str, program: Program) -> asyncio.Task[None]:
        return self._spawn(self._new_process(name), program)

    def supervise(self, name: str, program: Program) -> None:
        self._supervisors.append(Context().run(asyncio.create_task, self._supervise(name, program)))

    async def _supervise(self, name: str, program: Program) -> None:
        while True:
            process = self._new_process(name)
            running = self._spawn(process, program)
            while not running.done():
                await asyncio.wait([running], timeout=self._rng.uniform(*LIFE_SECONDS))
                if running.done() or self.is_stopping:
                    continue
                fault = self._rng.choice(["kill_program", "pause_program"])
                self._record("mark", fault, process)
                if fault == "kill_program":
                    break
                await process.pause(self._rng.uniform(*PAUSE_SECONDS))
            process.kill()
            await asyncio.sleep(self._rng.uniform(*RESTART_SECONDS))

    def _new_process(self, name: str) -> Process:
        self._processes.append(Process(name))
        return self._processes[-1]

    def _spawn(self, process: Process, program: Program) -> asyncio.Task[None]:
        async def run() -> None:
            try:
                await program()
            except (Exception, asyncio.CancelledError) as error:
                self.complain(f"raised {error!r}\n{traceback.format_exc()}")

        return process.context.run(asyncio.create_task, run())

    # The phases of a run

    async def run(self, workloads: Sequence[type[Workload]], under_faults: Program) -> None:
        """Set the workloads up, run them until `under_faults` returns, and check them."""
        for kind in workloads:
            self._workloads[self._counting(kind)(self)] = self._new_process(kind.name)
        loop = asyncio.get_running_loop()
        errors = logging.Handler(logging.ERROR)
        errors.emit = self._judge_error
        with (
            patch.object(logging.root, "handlers", [*logging.root.handlers, errors]),
            # A real process and a real thread would go on renewing the leases of killed workers and consumers.
            patch.object(Keeper, "_start", lambda _: None),
            patch("kvstore.client.topics.session.loop_thread", lambda: SimpleNamespace(loop=loop)),
        ):
            await self._finish("set_up", self._each(lambda workload: workload.set_up))
            self._is_set_up = True
            running = self._each(lambda workload: workload.run)
            await under_faults()
            self.is_stopping = True
            await self._finish("run", running)
            if not self._has_failed:  # a crash leaves incomplete records, about which the checks would complain falsely
                await self._finish("check", self._each(lambda workload: workload.check))
            gc.collect()  # asyncio reports an exception that nobody has retrieved when it collects the task
            for supervisor in self._supervisors:
                if not supervisor.cancel():
                    supervisor.result()
            for process in self._processes:
                process.kill()
        for workload, process in self._workloads.items():
            self._record("checks", self._checks[workload.name], process)

    def _counting(self, kind: type[Workload]) -> type[Workload]:
        def expect(workload: Workload, condition: object, complaint: str) -> None:
            self._checks[kind.name] += 1
            kind.expect(workload, condition, complaint)

        return type(kind.__name__, (kind,), {"expect": expect})

    def _each(self, step: Callable[[Workload], Program]) -> dict[Workload, asyncio.Task[None]]:
        return {workload: self._spawn(process, step(workload)) for workload, process in self._workloads.items()}

    async def _finish(self, step: str, tasks: dict[Workload, asyncio.Task[None]]) -> None:
        await asyncio.wait([asyncio.gather(*tasks.values())], timeout=PATIENCE)
        late = [workload for workload, task in tasks.items() if not task.done()]
        for workload in late:
            self.complain(f"no liveness: {workload.name}.{step} took over {PATIENCE:.0f} s. {workload.awaited}")

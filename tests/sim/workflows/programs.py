"""The workflow functions, which follow a script. Each step increments a counter of its own in the store."""

import asyncio
import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final, final
from unittest.mock import patch

from kvstore.tasks import App, NonRetryable, Retry, current
from kvstore.tasks import workflows as wf
from raft.testing.sim.rng import SimRng
from tests.sim.workflows.checks import COUNTERS, SHARED, UNDONE, Records
from tests.sim.workflows.scripts import BRANCHES

SLEEP_SECONDS: Final = 0.4
SLOW_SECONDS: Final = 0.3

step: Final = wf.step.using(retries=math.inf, backoff=0.05, backoff_max=0.2)


@contextmanager
def seeded(rng: SimRng) -> Iterator[None]:
    """Make the ids of children and the engine's jitter depend only on the seed."""
    state = random.getstate()
    numbers = count(1)
    random.seed(rng.random())
    try:
        with patch("kvstore.tasks.function.new_id", lambda: f"child{next(numbers)}"):
            yield
    finally:
        random.setstate(state)


@final
class Programs:
    def __init__(self, records: Records) -> None:
        self._records = records
        self.app = App(task_defaults={"retries": math.inf, "backoff": 0.05, "backoff_max": 0.2})  # never connects
        self.main = self.app.workflow(name="main")(self._main)
        self._children = {
            "child": self.app.workflow(name="child")(self._child),
            "stuck": self.app.workflow(name="stuck")(self._stuck),
            "task": self.app.task(name="task")(self._task),
        }

    async def _main(self, id_: str, operations: list[str], first: int, done: list[str]) -> list[str]:
        try:
            for at in range(first, len(operations)):
                if operations[at] == "continue":
                    self._records.mark("continued")
                    wf.continue_as_new(id_, operations, at + 1, done)
                await self._do(operations[at], f"{id_}/{at}", done)
        except wf.Cancelled:
            await step(self._compensate, id_, done)
            raise
        return done

    async def _do(self, operation: str, label: str, done: list[str]) -> None:
        if operation == "sleep":
            await self._sleep(label)
        elif operation == "signal":
            done.append(await wf.wait_for("go"))
        elif operation == "impatient":
            done.append(await self._wait_impatiently(label))
        elif operation == "parallel":
            await self._parallel(label, done)
        elif operation in self._children:
            started = await wf.child(self._children[operation], f"{label}/child")
            done.append(await started.result())
        else:
            done.append(await step(self._work, operation, label))

    async def _sleep(self, label: str) -> None:
        self._records.timer_set(label)
        await wf.sleep(SLEEP_SECONDS, name=label)
        self._records.timer_fired(label, SLEEP_SECONDS)

    async def _wait_impatiently(self, label: str) -> str:
        """Wait for a signal with growing timeouts, so that some signals arrive just as a timeout expires."""
        seconds = SLEEP_SECONDS
        while True:
            self._records.timer_set(f"{label} {seconds}")
            try:
                return await wf.wait_for("go", str, timeout=seconds)
            except TimeoutError:
                self._records.timer_fired(f"{label} {seconds}", seconds)
                self._records.mark("wait_timed_out")
            seconds *= 2

    async def _parallel(self, label: str, done: list[str]) -> None:
        async def branch(number: int) -> str:
            if number == 0:
                await self._sleep(label)
            return await step(self._work, "slow" if number == 1 else "plain", f"{label}.{number}")

        outcomes = await asyncio.gather(*map(branch, range(BRANCHES)), return_exceptions=True)
        done += [one for one in outcomes if isinstance(one, str)]
        for one in outcomes:
            if isinstance(one, BaseException):
                raise one

    # Children

    async def _child(self, label: str) -> str:
        return await step(self._work, "plain", label)

    async def _stuck(self, label: str) -> str:
        """Wait until the cancellation of the parent arrives."""
        return await wf.wait_for("never", str)

    async def _task(self, label: str) -> str:
        return await self._work("plain", label)

    # Steps

    async def _work(self, kind: str, label: str) -> str:
        attempt = current()
        records = self._records
        records.step_called(label, attempt.idempotency_key)
        attempt.increment(COUNTERS + label)
        if kind == "slow":
            await asyncio.sleep(SLOW_SECONDS)
        elif kind == "flaky" and attempt.number == 1:
            records.timer_set(label)
            raise Retry(after=SLEEP_SECONDS)
        elif kind == "flaky":
            records.timer_fired(label, SLEEP_SECONDS)
        elif kind == "broken" and attempt.id not in records.repaired:
            raise NonRetryable("broken")
        elif kind == "shared":
            attempt.put(SHARED, (await attempt.aget(SHARED) or b"") + f"{label} ".encode())
        return label

    async def _compensate(self, id_: str, done: list[str]) -> None:
        current().increment(f"{COUNTERS}{id_}/compensated")
        current().put(UNDONE + id_, " ".join([item for item in done if item.startswith(id_)]))

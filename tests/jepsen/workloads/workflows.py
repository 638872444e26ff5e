"""Clients start, signal and cancel workflow runs, whose worker processes are repeatedly killed and paused.

One operation is one run, so `--operations` is the number of runs. tests/jepsen/workflow_app.py has the workflows.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Coroutine, Sequence
from contextlib import suppress
from multiprocessing.process import BaseProcess
from typing import Any

from kvstore.client import Client as OurClient
from kvstore.client import txn
from kvstore.client.errors import ClientError
from tests.jepsen.checkers.workflows import WORKERS, sent_key
from tests.jepsen.record import Writer
from tests.jepsen.workflow_app import (
    EXECUTIONS,
    LAST_SIGNAL,
    PREFIX,
    QUEUE,
    SIGNAL,
    Shape,
    held_path,
    run_async,
    run_sync,
    work,
)
from tests.jepsen.workloads.base import HIGHER, Client, Workload
from tests.support.consistency.history import CALL_SECONDS, Endpoint

WORKER_COUNT = 3
LIFE_SECONDS = (4.0, 24.0)  # the time between two faults of one worker
PAUSE_SECONDS = (1.0, 5.0)  # most pauses outlast the worker's lease, so that it continues with stale attempts
SIGNAL_SECONDS = (0.0, 4.0)  # the time before a run's next signal
CANCEL_SECONDS = (0.0, 15.0)  # about as long as a run takes under faults, so that it is cancelled at any of its steps
POLL_SECONDS = 0.25
STUCK_SECONDS = 20.0  # after the faults, the runs that are left count as stranded if no step is executed for this long
PAGE = 1000
# The most runs that may be unfinished. Without a limit, faults would leave too large a backlog to finish at the end.
AHEAD_MAX = 200
AHEAD_MAX_COUNTED = 1000  # with `--operations`, the backlog is finished under faults, and may be larger


class Workflows(Workload):
    def __init__(self) -> None:
        super().__init__()
        self._unfinished = 0  # as last polled, plus the runs that were started since then
        self._stopping = asyncio.Event()
        self._processes = asyncio.Lock()  # `start` polls all processes, which is not safe in two threads at once
        self._is_over = False

    @property
    def _is_counted(self) -> bool:
        return self.operations_max < float("inf")

    # Clients

    async def work(self, client: Client, rng: random.Random, pause: float, stopping: asyncio.Event) -> None:
        """Start a run about every `pause` seconds, and continue the scripts of this client's earlier runs.

        The faults end when the clients do, so a client stays until all runs have finished.
        """
        self._stopping = stopping
        ahead_max = AHEAD_MAX_COUNTED if self._is_counted else AHEAD_MAX
        scripts: dict[AsyncIterator[float], float] = {}  # with the time at which each continues
        while scripts or not (stopping.is_set() or (self.begun >= self.operations_max and not self._unfinished)):
            due = time.monotonic() + pause * rng.uniform(0.5, 1.5)
            if not stopping.is_set() and self.begun < self.operations_max and self._unfinished < ahead_max:
                self.begun += 1
                self._unfinished += 1
                scripts[self._script(client, self.begun, rng)] = 0.0
            else:
                await client.fill()
            for script in [one for one, at in scripts.items() if at <= time.monotonic() or stopping.is_set()]:
                del scripts[script]
                if (seconds := await anext(script, None)) is not None:
                    scripts[script] = time.monotonic() + seconds
            await asyncio.sleep(max(0.0, due - time.monotonic()))

    async def _script(self, client: Client, number: int, rng: random.Random) -> AsyncIterator[float]:
        """Make the calls for one run. It yields the seconds that should pass before its next call."""
        shape = Shape.of(number)
        id_ = str(number)
        ours = client.retrying

        async def record(f: str, value: Any, call: Awaitable[object]) -> None:
            async def action() -> tuple[Any, int, dict[str, Any]]:
                await call
                return value, 0, {}

            await client.record(f, id_, value, action())

        task = (run_sync if shape.is_sync else run_async).using(id=id_).task(number)
        # The first signal is committed with the start, so it always arrives before the run waits.
        first = _signal(id_, 0) if shape.has_signals else []
        await record("submit", [0] if first else [], ours.txn(then=[task, *first]))
        is_hasty = rng.random() < 0.25  # these runs get their signals at once, and are often cancelled early
        for value in range(1, LAST_SIGNAL + 1) if shape.has_signals else ():
            if not is_hasty:
                yield rng.uniform(*SIGNAL_SECONDS)
            if value == LAST_SIGNAL and not is_hasty and rng.random() < 0.5:  # this signal must wake a suspended run
                while not self._stopping.is_set() and not await _waits_for_signal(client.ours, id_):
                    yield rng.uniform(*SIGNAL_SECONDS)
            await record("signal", value, ours.txn(then=_signal(id_, value)))
        if shape.is_cancelled:
            yield 0.0 if is_hasty else rng.uniform(*CANCEL_SECONDS)
            await record("cancel", None, ours.tasks.cancel(id_))

    # Workers

    def others(self, endpoints: Sequence[Endpoint], writer: Writer, seed: int) -> list[Coroutine[Any, Any, None]]:
        targets = [one.target for one in endpoints]
        (self.folder / EXECUTIONS).touch()
        rngs = [random.Random(f"{seed}/workflows/{number}") for number in range(WORKER_COUNT)]
        return [self._poll(targets), *(self._employ(targets, writer, rng) for rng in rngs)]

    async def _poll(self, targets: list[str]) -> None:
        async with OurClient(targets, timeout=CALL_SECONDS) as client:
            while not self._is_over:
                with suppress(ClientError):
                    begun = self.begun
                    self._unfinished = await _left(client) + self.begun - begun
                await asyncio.sleep(POLL_SECONDS)

    async def _employ(self, targets: list[str], writer: Writer, rng: random.Random) -> None:
        """Run one worker process after another."""
        processes = multiprocessing.get_context("forkserver")
        processes.set_forkserver_preload([__name__])  # on a busy machine, the imports would outlast a worker
        while not self._is_over:
            worker = processes.Process(target=work, args=(self.folder, rng.sample(targets, len(targets))))
            async with self._processes:
                await asyncio.to_thread(worker.start)
            try:
                await self._disturb(worker, writer, rng)
            finally:
                worker.kill()
                held_path(self.folder, worker.pid).unlink(missing_ok=True)

    async def _disturb(self, worker: BaseProcess, writer: Writer, rng: random.Random) -> None:
        """Pause the worker now and then, and return when it is to be killed. It is left alone after the faults."""
        due = time.monotonic() + rng.uniform(*LIFE_SECONDS)
        while not self._is_over:
            await asyncio.sleep(POLL_SECONDS)
            async with self._processes:
                code = worker.exitcode
            if code is not None:
                writer.line(WORKERS, "info", "exit", str(worker.pid), code)
                return
            if self._stopping.is_set() or time.monotonic() < due:
                continue
            fault = rng.choice(["kill", "pause"])
            path = held_path(self.folder, worker.pid)
            os.kill(worker.pid, signal.SIGSTOP)  # also before a kill, so that the number of its runs stays the same
            writer.line(WORKERS, "info", fault, str(worker.pid), int(path.read_text() or 0) if path.exists() else 0)
            if fault == "kill":
                return
            await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))
            os.kill(worker.pid, signal.SIGCONT)
            due = time.monotonic() + rng.uniform(*LIFE_SECONDS)

    # The final reads

    async def final(self, client: Client) -> bool:
        """Wait until all runs have finished or are stuck, then record what they have left behind."""
        healed = time.time()
        executions = self.folder / EXECUTIONS
        while await _left(client.retrying) and time.time() < max(healed, executions.stat().st_mtime) + STUCK_SECONDS:
            await asyncio.sleep(POLL_SECONDS)
        self._is_over = True
        wanted = self.operations_max if self._is_counted else 1
        return await client.record("ends", "", wanted, self._ends(client.retrying)) is not None

    async def _ends(self, client: OurClient) -> tuple[Any, int, dict[str, Any]]:
        """Read the runs as [state, result or what else it says], the keys as [value, version], and the executions."""
        runs: dict[str, list[str]] = {}
        after = ""
        more = True
        while more:
            page, after = await client.tasks.find(after=after, limit=PAGE)
            runs |= {one.id: [one.state, one.result.decode() or one.error or one.progress] for one in page}
            more = bool(after)
        keys: dict[str, list[Any]] = {}
        start = PREFIX.encode()
        more = True
        while more:
            found = await client.get(start, PREFIX[:-1] + HIGHER, limit=10 * PAGE)
            keys |= {kv.key.decode().removeprefix(PREFIX): [kv.value.decode(), kv.version] for kv in found.kvs}
            start = found.kvs[-1].key + b"\0" if found.kvs else start
            more = found.more
        executions = (self.folder / EXECUTIONS).read_text().splitlines()
        return {"runs": runs, "keys": keys, "executions": executions}, found.header.revision, {}


def _signal(id_: str, value: int) -> list[Any]:
    """Return the operations that send a signal. Some signals come with a write."""
    key = sent_key(id_, value)
    return [txn.signal(id_, SIGNAL, value), *([txn.increment(PREFIX + key)] if key else [])]


async def _waits_for_signal(client: OurClient, id_: str) -> bool:
    with suppress(ClientError):
        info = await client.tasks.get(id_)
        return info.state == "delayed" and SIGNAL in info.progress
    return False


async def _left(client: OurClient) -> int:
    return sum(queue.waiting + queue.delayed + queue.running for queue in await client.tasks.queues(QUEUE))

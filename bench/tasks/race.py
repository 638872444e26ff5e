"""Compares kvstore's tasks with Celery and RQ on Redis: submit rate, completion rate and time to start.

kvstore has three members, and each step is on the disks of a majority. Redis is one process that syncs every write
(appendfsync always), and Celery acknowledges a task after running it (acks_late). Each system uses its own client as
its documentation shows. Celery and RQ are installed into the user's cache.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from bench.external import NotInstalledError, python_with, run
from bench.measure import Effort, Numbers, RefusedError, Scene
from bench.tasks.job import STAMPS
from tests.support.ports import free_ports

HERE: Final = Path(__file__).parent
OURS: Final = "kvstore"
PAUSE: Final = 0.05  # seconds between the tasks that measure the time to start
CONCURRENCIES: Final = (1, 20)
BACKLOG_MIN: Final = 100  # with fewer tasks left, a worker may have been idle; killed workers hold some
AHEAD: Final = 3  # tasks that a worker prefetches, as Celery's worker does by default
START_SECONDS: Final = 30.0
SECONDS_MAX: Final = 300.0

Part = Callable[["System", Effort], Awaitable[Numbers]]


async def ours(part: Part, scene: Scene) -> Numbers:
    return await _race(part, OURS, scene.leader_url, scene.effort, sys.executable, scene.members.code)


async def peer(part: Part, name: str, effort: Effort) -> Numbers:
    """Measure Celery or RQ on a new Redis server."""
    python = await python_with(HERE / "requirements.txt")
    async with _redis() as target:
        return await _race(part, name, target, effort, python, HERE)


@contextlib.asynccontextmanager
async def _redis() -> AsyncIterator[str]:
    """Run a Redis server, and yield its URL."""
    program = shutil.which("redis-server")
    if program is None:
        raise NotInstalledError("redis-server is not installed (Debian: apt install redis-server)")
    [port] = free_ports(1)
    flags = ["--port", str(port), "--bind", "127.0.0.1", "--appendonly", "yes", "--appendfsync", "always"]
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        process = await asyncio.create_subprocess_exec(
            *(program, *flags, "--save", ""), cwd=folder, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
        )
        try:
            await _reach(port)
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            process.kill()
            await process.wait()


async def _reach(port: int) -> None:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            await asyncio.sleep(0.05)
        else:
            writer.close()
            return
    raise RefusedError(f"Redis does not answer {START_SECONDS:.0f} s after its start")


async def _race(part: Part, name: str, target: str, effort: Effort, python: str, cwd: Path | None) -> Numbers:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        return await part(System(name, target, Path(folder) / "stamps", python, cwd), effort)


async def rates(system: "System", effort: Effort) -> Numbers:
    """Measure the submit rates, and then the completion rates on the backlog that has built up."""
    submitted = {
        "submit_1": await system.submit(effort.seconds, 1),
        "submit_20": await system.submit(1.5 * effort.seconds, 20),  # longer, so that the backlog usually suffices
    }
    return submitted | {f"complete_{count}": await system.complete(effort, count) for count in CONCURRENCIES}


async def prefetching(system: "System", effort: Effort) -> Numbers:
    return {"rate": await system.complete(effort, 1, AHEAD)}


async def latencies(system: "System", effort: Effort) -> Numbers:
    """Measure the time from submit to start. The queue must be empty."""
    found = {}
    for count in CONCURRENCIES:
        async with system.working(count):
            await system.paced(effort.warm_up)
            waits = await system.paced(3 * effort.seconds)  # one window has too few tasks for a p99
            await asyncio.sleep(effort.warm_up)  # the last task completes, so the next worker does not repeat it
        found[f"start_p50_{count}"] = 1000 * waits[len(waits) // 2]
        found[f"start_p99_{count}"] = 1000 * waits[len(waits) * 99 // 100]
    return found


class System:
    def __init__(self, name: str, target: str, stamps: Path, python: str, cwd: Path | None) -> None:
        """`target` is the URL of the system's store. The tasks record their start times in the file `stamps`."""
        self.name = name
        self._stamps = stamps
        self._environment = {"BENCH_TARGET": target, "BENCH_STAMPS": str(stamps)}
        self._cwd = cwd
        self._python = python
        self._backlog = 0

    def _worker(self, workers: int, ahead: int) -> list[str]:
        if self.name == OURS:
            return [
                "-m",
                "kvstore",
                "worker",
                "bench.tasks.on_kvstore:app",
                f"--concurrency={workers}",
                f"--prefetch={ahead}",
                "--log-level=error",  # as for Celery and RQ
            ]
        if self.name == "celery":
            flags = ["--loglevel=error", "--without-gossip", "--without-mingle", f"--concurrency={workers}"]
            return ["-m", "celery", "-A", "on_celery", "worker", f"--prefetch-multiplier={1 + ahead}", *flags]
        return ["-m", "rq.cli", "worker-pool", "-n", str(workers), "-u", self._environment["BENCH_TARGET"], "-q"]

    async def submit(self, seconds: float, at_once: int, pause: float = 0.0) -> float:
        """Submit tasks for `seconds`, and return the rate per second."""
        program = ["-m", "bench.tasks.on_kvstore"] if self.name == OURS else [str(HERE / f"on_{self.name}.py")]
        command = [self._python, *program, str(seconds), str(at_once), str(pause)]
        code, output = await run(*command, seconds=SECONDS_MAX, cwd=self._cwd, environment=self._environment)
        if code:
            raise RefusedError(f"{self.name} cannot submit tasks: {output[-2000:]}")
        count, took = output.split()[-2:]
        self._backlog += int(count)
        return int(count) / float(took)

    @contextlib.asynccontextmanager
    async def working(self, workers: int, ahead: int = 0) -> AsyncIterator[None]:
        process = await asyncio.create_subprocess_exec(
            *(self._python, *self._worker(workers, ahead)),
            env={**os.environ, **self._environment},
            cwd=self._cwd,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    async def complete(self, effort: Effort, workers: int, ahead: int = 0) -> float:
        """Return the tasks that a worker starts per second. A window counts only if the backlog outlasts it."""
        for windows in (2, 4, 8):
            if self._backlog < BACKLOG_MIN:
                await self.submit(windows * effort.seconds, max(CONCURRENCIES))
            async with self.working(workers, ahead):
                await self._until_started(1)
                await asyncio.sleep(effort.warm_up)
                first = time.time()
                await asyncio.sleep(effort.seconds)
                last = time.time()
            stamps = self._take_stamps()
            if self._backlog >= BACKLOG_MIN:
                return sum(first <= began < last for _, began in stamps) / (last - first)
        raise RefusedError(f"{self.name}: the backlog does not last for a window")

    async def paced(self, seconds: float) -> list[float]:
        """Submit tasks with pauses to a running worker, and return the sorted seconds from submit to start."""
        await self.submit(seconds, 1, PAUSE)
        await self._until_started(self._backlog)
        return sorted([began - sent for sent, began in self._take_stamps()])

    async def _until_started(self, count: int) -> None:
        deadline = time.monotonic() + SECONDS_MAX
        while not self._stamps.exists() or self._stamps.stat().st_size < count * STAMPS.size:
            if time.monotonic() > deadline:
                raise RefusedError(f"{self.name}: tasks are missing after {SECONDS_MAX:.0f} s")
            await asyncio.sleep(0.02)

    def _take_stamps(self) -> list[tuple[float, float]]:
        """Return the submit time and the start time of each task that has started since the last call."""
        found = list(STAMPS.iter_unpack(self._stamps.read_bytes()))
        self._backlog -= len(found)
        self._stamps.unlink()
        return found

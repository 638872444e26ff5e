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
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from bench.external import NotInstalledError, python_with, run
from bench.measure import Effort, Numbers, RefusedError, Scene
from bench.tasks.job import STAMPS
from tests.support.ports import free_ports

HERE: Final = Path(__file__).parent
OURS: Final = "kvstore"
PAUSE: Final = 0.05  # seconds between the tasks that measure the time to start
WORKERS: Final = (1, 20)
AHEAD: Final = 3  # tasks that a worker prefetches, as Celery's worker does by default
START_SECONDS: Final = 30.0
SECONDS_MAX: Final = 300.0


async def ours(scene: Scene) -> Numbers:
    return await _race(OURS, scene.leader_url, scene.effort, sys.executable, scene.members.code)


async def others(name: str, effort: Effort) -> Numbers:
    """Measure Celery or RQ on a new Redis server."""
    python = await python_with(HERE / "requirements.txt")
    async with _redis() as target:
        return await _race(name, target, effort, python, HERE)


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


async def _race(name: str, target: str, effort: Effort, python: str, cwd: Path | None) -> Numbers:
    """Measure the submit rate, and then the completion rate and the time to start at concurrency 1 and 20."""
    count, found = effort.tasks, dict[str, float]()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        system = System(name, target, Path(folder) / "stamps", python, cwd)
        found["submit_1"] = await system.submit(count, 1)
        found["submit_20"] = await system.submit(count, 20)
        for workers in WORKERS:
            if workers > 1:
                await system.submit(2 * count, 20)
            async with system.working(workers):
                found[f"complete_{workers}"] = await system.rate(2 * count)
                await system.submit(count // 4, 1, PAUSE)
                waits = sorted([1000 * (began - sent) for sent, began in await system.began(count // 4)])
                found[f"start_p50_{workers}"] = waits[len(waits) // 2]
                found[f"start_p99_{workers}"] = waits[len(waits) * 99 // 100]
        if name != "rq":  # RQ cannot prefetch
            await system.submit(2 * count, 20)
            async with system.working(1, AHEAD):
                found["complete_ahead"] = await system.rate(2 * count)
    return found


class System:
    def __init__(self, name: str, target: str, stamps: Path, python: str, cwd: Path | None) -> None:
        """`target` is the URL of the system's store. The tasks record their start times in the file `stamps`."""
        self.name = name
        self._stamps = stamps
        self._environment = {"BENCH_TARGET": target, "BENCH_STAMPS": str(stamps)}
        self._cwd = cwd
        self._python = python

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

    async def submit(self, count: int, at_once: int, pause: float = 0.0) -> float:
        """Submit `count` tasks, and return the rate per second."""
        program = ["-m", "bench.tasks.on_kvstore"] if self.name == OURS else [str(HERE / f"on_{self.name}.py")]
        command = [self._python, *program, str(count), str(at_once), str(pause)]
        code, output = await run(*command, seconds=SECONDS_MAX, cwd=self._cwd, environment=self._environment)
        if code:
            raise RefusedError(f"{self.name} cannot submit tasks: {output[-2000:]}")
        return count / float(output.split()[-1])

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

    async def rate(self, count: int) -> float:
        """Wait for `count` tasks to start, and return the starts per second."""
        done = [began for _, began in await self.began(count)]
        return (len(done) - 1) / (done[-1] - done[0])

    async def began(self, count: int) -> list[tuple[float, float]]:
        """Wait for `count` tasks to start, and return the submit time and the start time of each."""
        deadline = time.monotonic() + SECONDS_MAX
        while not self._stamps.exists() or self._stamps.stat().st_size < count * STAMPS.size:
            if time.monotonic() > deadline:
                raise RefusedError(f"{self.name}: tasks are missing after {SECONDS_MAX:.0f} s")
            await asyncio.sleep(0.02)
        found = sorted(STAMPS.iter_unpack(self._stamps.read_bytes()), key=lambda stamp: stamp[1])
        self._stamps.unlink()
        return found

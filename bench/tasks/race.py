"""Compares kvstore's tasks with Celery on Redis: the rates of submissions and of completions.

kvstore has three members, and each step is on the disks of a majority. Redis is one process that syncs every write
(appendfsync always), and Celery acknowledges a task after running it (acks_late). Each system uses its own client as
its documentation shows. Celery is installed into the user's cache.
"""

import asyncio
import contextlib
import math
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from bench.external import NotInstalledError, python_with
from bench.measure import Effort, Numbers, RefusedError, Scene
from bench.programs import Program, on_build, running
from bench.tasks.job import STAMPS
from bench.turns import Turn
from tests.support.ports import free_ports

HERE: Final = Path(__file__).parent
OURS: Final = "kvstore"
PEER: Final = "celery"
SUBMITTERS: Final = 20  # who fill a backlog
BACKLOG_MIN: Final = 100  # tasks in a turn, so that each slot of a worker runs several
START_SECONDS: Final = 30.0
SECONDS_MAX: Final = 300.0

Part = Callable[["System", Effort], contextlib.AbstractAsyncContextManager[Turn]]


def ours(part: Part, scene: Scene) -> contextlib.AbstractAsyncContextManager[Turn]:
    return _prepared(part, OURS, scene.leader_url, scene.effort, on_build(scene.members.code))


@contextlib.asynccontextmanager
async def peer(part: Part, effort: Effort) -> AsyncIterator[Turn]:
    """Prepare Celery on a new Redis server."""
    python = on_build(HERE, await python_with(HERE / "requirements.txt"))
    async with _redis() as target, _prepared(part, PEER, target, effort, python) as turn:
        yield turn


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


@contextlib.asynccontextmanager
async def _prepared(part: Part, name: str, target: str, effort: Effort, python: list[str]) -> AsyncIterator[Turn]:
    module = "bench.tasks.on_kvstore" if name == OURS else f"on_{name}"
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        environment = {"BENCH_TARGET": target, "BENCH_STAMPS": f"{folder}/stamps"}
        async with (
            running(f"the client of {name}", [*python, module], environment) as client,
            part(System(name, client, python, environment), effort) as turn,
        ):
            yield turn


@contextlib.asynccontextmanager
async def submitting(system: System, effort: Effort) -> AsyncIterator[Turn]:
    """Measure the tasks that one client submits per second, while no worker runs."""

    async def turn() -> Numbers:
        count, seconds = await system.submit(1, seconds=effort.seconds)
        return {"rate": count / seconds}

    await system.submit(1, count=1)  # waits until the client has started
    yield turn


@contextlib.asynccontextmanager
async def completing(system: System, effort: Effort, *, at_once: int) -> AsyncIterator[Turn]:
    """Measure the tasks that a worker starts per second, from a backlog that was submitted while it was paused."""
    rate = 0.0

    async def turn() -> Numbers:
        nonlocal rate
        count = max(BACKLOG_MIN, round(rate * (effort.warm_up + effort.seconds)))
        worker.pause()
        await system.submit(SUBMITTERS, count=count)
        worker.resume()
        starts = sorted(began for _, began in await system.started(count))
        timed = starts[at_once:]  # the first tasks find their slots free, so they wait for no completion
        rate = (len(timed) - 1) / (timed[-1] - timed[0])
        return {"rate": rate}

    async with system.working(at_once) as worker:
        yield turn


class System:
    def __init__(self, name: str, client: Program, python: list[str], environment: dict[str, str]) -> None:
        """`python` is the command that runs a module of this system."""
        self.name = name
        self._client = client
        self._python = python
        self._environment = environment
        self._stamps = Path(environment["BENCH_STAMPS"])

    def _worker(self, workers: int) -> list[str]:
        concurrency = f"--concurrency={workers}"
        if self.name == OURS:
            return ["kvstore", "worker", "bench.tasks.on_kvstore:app", concurrency, "--prefetch=0", "--log-level=error"]
        flags = ["--prefetch-multiplier=1", "--loglevel=error", "--without-gossip", "--without-mingle"]
        return ["celery", "-A", "on_celery", "worker", concurrency, *flags]

    async def submit(self, at_once: int, *, seconds: float = math.inf, count: float = math.inf) -> tuple[int, float]:
        """Submit tasks up to either limit, and return their number and the seconds that they took."""
        submitted, took = await self._client.call("submit", seconds, count, at_once)
        return submitted, took

    @contextlib.asynccontextmanager
    async def working(self, workers: int) -> AsyncIterator[Program]:
        """Start a worker, and wait until it runs tasks."""
        command = [*self._python, *self._worker(workers)]
        async with running(f"the worker of {self.name}", command, self._environment) as worker:
            await self.submit(workers, count=BACKLOG_MIN)
            await self.started(BACKLOG_MIN)
            yield worker

    async def started(self, count: int) -> list[tuple[float, float]]:
        """Wait until this many further tasks have started, and return the submit time and the start time of each."""
        deadline = time.monotonic() + SECONDS_MAX
        while not self._stamps.exists() or self._stamps.stat().st_size < count * STAMPS.size:
            if time.monotonic() > deadline:
                raise RefusedError(f"{self.name}: tasks are missing after {SECONDS_MAX:.0f} s")
            await asyncio.sleep(0.02)
        found = list(STAMPS.iter_unpack(self._stamps.read_bytes()))
        self._stamps.unlink()
        return found

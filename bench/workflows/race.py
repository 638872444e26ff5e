"""Compares kvstore's workflows with those of DBOS on Postgres, in runs per second.

kvstore has one worker process and one process for the callers. The callers of DBOS run the workflow themselves, without
a queue or a worker, which is its faster mode; 50 of them are threads in two processes. DBOS is installed into the
user's cache.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Final

from bench.external import python_with
from bench.measure import Effort, Numbers, Scene
from bench.programs import Program, on_build, running
from bench.turns import Turn
from bench.workflows.postgres import postgres
from bench.workflows.program import AT_ONCE_MAX, READY

PEER: Final = "dbos-in-process"
STEPS: Final = 10
AT_ONCE: Final = (1, AT_ONCE_MAX)


@contextlib.asynccontextmanager
async def ours(at_once: int, scene: Scene) -> AsyncIterator[Turn]:
    python = on_build(scene.members.code)
    module = "bench.workflows.on_kvstore"
    concurrency = [f"--concurrency={at_once}"] if at_once > 1 else []
    worker = [*python, "kvstore", "worker", f"{module}:app", "--log-level=error", *concurrency]
    async with (
        _started("the worker of kvstore", worker, scene.leader_url),
        _started("the caller of kvstore", [*python, module], scene.leader_url) as caller,
    ):
        yield partial(_rate, [caller], at_once, scene.effort.seconds)


@contextlib.asynccontextmanager
async def peer(at_once: int, effort: Effort) -> AsyncIterator[Turn]:
    command = [await python_with(Path(__file__).parent / "requirements.txt"), "-m", "bench.workflows.on_dbos"]
    async with postgres() as target, contextlib.AsyncExitStack() as stack:
        start = stack.enter_async_context
        callers = [await start(_started("the caller of DBOS", command, target)) for _ in range(min(at_once, 2))]
        yield partial(_rate, callers, at_once, effort.seconds)


@contextlib.asynccontextmanager
async def _started(name: str, command: list[str], target: str) -> AsyncIterator[Program]:
    async with running(name, command, {"BENCH_TARGET": target}) as program:
        await program.expect(READY)
        yield program


async def _rate(callers: list[Program], at_once: int, seconds: float) -> Numbers:
    rates = await asyncio.gather(*[caller.call("rate", STEPS, at_once // len(callers), seconds) for caller in callers])
    return {"rate": sum(rates)}

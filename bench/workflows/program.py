"""What the programs of both systems (`on_*.py`) share. It imports no system, since each has its own environment.

A program is a worker, or a caller that starts runs. It prints `READY` once it is connected. A caller then reads
commands from its standard input, and prints the result of each. Both are lines of JSON.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Final

READY: Final = "ready"
AT_ONCE_MAX: Final = 50

Run = Callable[[int], Awaitable[int]]  # starts a run with this many steps, and returns its result


def target() -> str:
    """Return the address of the system's server."""
    return os.environ["BENCH_TARGET"]


def say(value: object) -> None:
    print(json.dumps(value), flush=True)


async def rate(run: Run, steps: int, at_once: int, seconds: float) -> float:
    """Start runs for `seconds`, and return the runs per second up to the last result. Each step adds 1 to a result."""
    began = time.perf_counter()

    async def repeat() -> int:
        done = 0
        while not done or time.perf_counter() - began < seconds:
            if (result := await run(steps)) != steps:
                raise ValueError(f"a run of {steps} steps returned {result!r}")
            done += 1
        return done

    counts = await asyncio.gather(*[repeat() for _ in range(at_once)])
    return sum(counts) / (time.perf_counter() - began)


async def obey(run: Run) -> None:
    """Serve the command `rate` until the standard input closes."""
    say(READY)
    while line := await asyncio.to_thread(sys.stdin.readline):
        _, *arguments = json.loads(line)
        say(await rate(run, *arguments))

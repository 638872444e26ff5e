"""Compares kvstore's workflows with their peers: runs per second, and the time to resume after a worker is killed."""

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final

from bench.builds import ROOT
from bench.measure import Effort, Numbers, Scene
from bench.programs import Program
from bench.turns import Turn
from bench.workflows.program import AT_ONCE_MAX, STALLED
from bench.workflows.systems import OURS, System, serving

IN_PROCESS: Final = "dbos-in-process"
SYSTEMS: Final = (OURS, IN_PROCESS, "dbos", "absurd", "temporal")
FASTEST_PEERS: Final = (IN_PROCESS, "absurd")  # those of the rows `workflows-*`; `compare_rates` measures all
ROW_STEPS: Final = 10
STEPS: Final = (1, ROW_STEPS)
AT_ONCE: Final = (1, AT_ONCE_MAX)
WARM_UP_SECONDS: Final = 0.3
KILLS: Final = 5
REST_SECONDS: Final = 1.0  # for a new worker to ask for work

Rates = dict[tuple[int, int], float]  # by the number of runs at once, and of steps


def ours(at_once: int, scene: Scene) -> contextlib.AbstractAsyncContextManager[Turn]:
    system = System(OURS, scene.leader_url, code=scene.members.code or ROOT)
    return _prepared(system, OURS, at_once, scene.effort.seconds)


@contextlib.asynccontextmanager
async def peer(at_once: int, name: str, effort: Effort) -> AsyncIterator[Turn]:
    async with (
        serving(name.partition("-")[0]) as system,
        _prepared(system, name, at_once, effort.seconds) as turn,
    ):
        yield turn


async def rates(name: str, seconds: float) -> Rates:
    """Measure one system on a new server."""
    found: Rates = {}
    async with serving(name.partition("-")[0]) as system:
        for at_once in AT_ONCE:
            async with _programs(system, name, at_once) as (_, callers):
                await _rate(callers, 1, at_once, WARM_UP_SECONDS)
                for steps in STEPS:
                    found[at_once, steps] = await _rate(callers, steps, at_once, seconds)
    return found


@contextlib.asynccontextmanager
async def _programs(served: System, name: str, at_once: int) -> AsyncIterator[tuple[list[Program], list[Program]]]:
    """Yield the system's workers and its callers."""
    system = replace(served, tuned_for=at_once)
    async with contextlib.AsyncExitStack() as stack:
        start = stack.enter_async_context
        if name == IN_PROCESS:  # two processes, like a worker and a caller
            yield [], [await start(system.program("in_process")) for _ in range(min(at_once, 2))]
        else:
            yield [await start(system.program("worker"))], [await start(system.program("caller"))]


@contextlib.asynccontextmanager
async def _prepared(system: System, name: str, at_once: int, seconds: float) -> AsyncIterator[Turn]:
    async with _programs(system, name, at_once) as (workers, callers):
        # A peer's idle worker polls, which would take CPU time from the turns of the other systems.
        polling = [] if name == OURS else workers

        async def turn() -> Numbers:
            for worker in polling:
                worker.resume()
            rate = await _rate(callers, ROW_STEPS, at_once, seconds)
            for worker in polling:
                worker.pause()
            return {"rate": rate}

        for worker in polling:
            worker.pause()
        yield turn


async def _rate(callers: list[Program], steps: int, at_once: int, seconds: float) -> float:
    return sum(await asyncio.gather(*[one.call("rate", steps, at_once // len(callers), seconds) for one in callers]))


async def compare_rates(names: Sequence[str], rounds: int, seconds: float) -> None:
    found: dict[str, list[Rates]] = {name: [] for name in names}
    for number in range(rounds):
        for name in reversed(names) if number % 2 else names:
            found[name].append(last := await rates(name, seconds))
            print(f"round {number + 1}, {name}: {', '.join(f'{rate:.1f}' for rate in last.values())}", flush=True)
    print(f"\n{rates_table(found)}", flush=True)


def rates_table(found: dict[str, list[Rates]]) -> str:
    """Return the medians of the rounds, and the ratio of the first system to the fastest of the others."""
    lines = [
        f"| runs a second | {' | '.join(found)} | ratio to the fastest peer |",
        "|---|" + "--:|" * (len(found) + 1),
    ]
    for at_once in AT_ONCE:
        for steps in STEPS:
            medians = [statistics.median([one[at_once, steps] for one in rounds]) for rounds in found.values()]
            ratio = f"{medians[0] / max(medians[1:]):.2f}" if medians[1:] else ""
            title = f"{steps} step{'s' * (steps > 1)}, {at_once} at once"
            lines.append(f"| {title} | {' | '.join(f'{median:,.1f}' for median in medians)} | {ratio} |")
    return "\n".join(lines)


async def takeover(system: System, limit: float) -> float | None:
    """Kill the one of two workers that runs a step. Return the seconds until the other starts that step, if it does."""
    async with system.program("worker") as one, system.program("worker") as other, system.program("caller") as caller:
        await asyncio.sleep(REST_SECONDS)
        stalls = {asyncio.create_task(worker.expect(STALLED)): worker for worker in (one, other)}
        try:
            await caller.call("start_stalling")
            [first], [second] = await asyncio.wait(stalls, return_when=asyncio.FIRST_COMPLETED)
            first.result()
            stalls[first].kill()
            killed = time.perf_counter()
            async with asyncio.timeout(limit):
                await second
            return time.perf_counter() - killed
        except TimeoutError:
            return None
        finally:
            for stall in stalls:
                stall.cancel()


async def takeovers(name: str, limit: float) -> str:
    """Return a row of the table. Each kill has a new server, and kills are repeated during half of the limit."""
    found: list[float] = []
    deadline = time.monotonic() + limit / 2
    while not found or (len(found) < KILLS and time.monotonic() < deadline):
        async with serving(name) as system:
            if (seconds := await takeover(system, limit)) is None:
                return f"| {name} | not within {limit:g} | | {len(found) + 1} |"
        found.append(seconds)
    return f"| {name} | {statistics.median(found):.1f} | {max(found):.1f} | {len(found)} |"


async def compare_takeovers(names: Sequence[str], limit: float) -> None:
    """Measure all systems at the same time, since they mostly wait."""
    async with asyncio.TaskGroup() as group:
        rows = [group.create_task(takeovers(name, limit)) for name in names if name != IN_PROCESS]
    print("\n| seconds from kill -9 until the run resumes | median | longest | kills |\n|---|--:|--:|--:|")
    print("\n".join(row.result() for row in rows), flush=True)

"""Compares kvstore's workflows with their peers: runs per second, and the time to resume after a worker is killed."""

import asyncio
import contextlib
import statistics
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bench.builds import ROOT
from bench.measure import Effort, Numbers, Scene
from bench.workflows.program import AT_ONCE_MAX, STALLED
from bench.workflows.systems import OURS, Program, System, serving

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


async def ours(scene: Scene) -> Numbers:
    system = System(OURS, scene.leader_url, code=scene.members.code or ROOT)
    return _as_numbers(await _rates_on(system, OURS, scene.effort.seconds, [ROW_STEPS]))


async def peer(name: str, effort: Effort) -> Numbers:
    return _as_numbers(await rates(name, effort.seconds, [ROW_STEPS]))


def _as_numbers(found: Rates) -> Numbers:
    return {f"runs_{at_once}": found[at_once, ROW_STEPS] for at_once in AT_ONCE}


async def rates(name: str, seconds: float, step_counts: Sequence[int] = STEPS) -> Rates:
    """Measure one system on a new server."""
    async with serving(name.partition("-")[0]) as served:
        return await _rates_on(served, name, seconds, step_counts)


async def _rates_on(served: System, name: str, seconds: float, step_counts: Sequence[int]) -> Rates:
    found: Rates = {}
    for at_once in AT_ONCE:
        system = replace(served, tuned_for=at_once)
        async with contextlib.AsyncExitStack() as stack:
            if name == IN_PROCESS:  # two processes, like a worker and a caller
                roles = ["in_process"] * min(at_once, 2)
            else:
                await stack.enter_async_context(system.program("worker"))
                roles = ["caller"]
            callers = [await stack.enter_async_context(system.program(role)) for role in roles]
            await _rate(callers, 1, at_once, WARM_UP_SECONDS)
            for steps in step_counts:
                found[at_once, steps] = await _rate(callers, steps, at_once, seconds)
    return found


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

"""Measures what suspended runs cost: memory and puts while they sleep, and the replay when one resumes."""

import asyncio
import statistics
import time
from dataclasses import replace
from functools import partial
from typing import Final

from bench.clusters import cluster, cpu_seconds, resident_bytes
from bench.keeping import puts
from bench.measure import MIB, REST_SECONDS, Effort, RefusedError, Scene, seed
from bench.programs import Program
from bench.turns import Numbers, compare, warm_up_turns
from bench.workflows.systems import OURS, System, serving

AT_ONCE: Final = 200  # the worker's concurrency while the runs go to sleep
PARTS: Final = 4  # memory is measured after each part of the runs


async def sleeping(count: int, effort: Effort, turns: int) -> None:
    """Print the memory while `count` runs go to sleep. Then compare put-50 with a cluster that has no runs."""
    async with cluster(OURS) as one, cluster(OURS) as other:
        empty = Scene(*one, effort)
        loaded = Scene(*other, effort)
        system = System(OURS, loaded.leader_url, tuned_for=AT_ONCE)
        async with system.program("worker") as worker, system.program("caller") as caller:
            print("\nMiB of memory, resident / anonymous:\n")
            print("| sleeping runs | leader | follower | follower | worker | seconds |\n|--:|--:|--:|--:|--:|--:|")
            pids = loaded.members.pids
            began = time.perf_counter()
            pids = [pids.pop(loaded.leader), *pids, worker.pid]
            for part in range(PARTS + 1):
                wanted = part * (count // PARTS)
                if part and (found := await caller.call("start_sleeping", count // PARTS)) != wanted:
                    raise RefusedError(f"{found} runs are suspended instead of {wanted}")
                await asyncio.sleep(REST_SECONDS)
                print(
                    f"| {wanted:,} | {' | '.join(map(_memory, pids))} | {time.perf_counter() - began:.0f} |", flush=True
                )
            for scene in (empty, loaded):
                await seed(scene, effort.seed)
            await compare({"no runs": partial(puts, empty), f"{wanted:,} runs": partial(puts, loaded)}, turns)


def _memory(pid: int) -> str:
    return f"{resident_bytes(pid) / MIB:.0f} / {resident_bytes(pid, 'RssAnon') / MIB:.0f}"


async def replay(lengths: tuple[int, int], turns: int) -> None:
    """Compare the time from a signal to the result, for suspended runs with two numbers of recorded steps."""
    count = warm_up_turns(turns) + turns
    async with serving(OURS) as served:
        system = replace(served, tuned_for=count)
        async with system.program("worker"), system.program("caller") as caller:
            ids = {steps: await caller.call("start_waiting", steps, count) for steps in lengths}
        # A new worker has none of the runs in its memory.
        async with system.program("worker"), system.program("caller") as caller:
            await compare({f"{steps:,} steps": partial(_resume, caller, ids[steps], steps) for steps in lengths}, turns)


async def _resume(caller: Program, ids: list[str], steps: int) -> Numbers:
    return {"ms to resume a run": 1000 * await caller.call("resume", ids.pop(), steps)}


async def fan_in(counts: tuple[int, int], rounds: int) -> None:
    """Print the worker's CPU time for each child of a parent that is woken by each of them."""
    async with serving(OURS) as system, system.program("worker") as worker, system.program("caller") as caller:
        await caller.call("fan_in", counts[0])
        found: dict[int, list[float]] = {count: [] for count in counts}
        for count in counts * rounds:
            before = cpu_seconds([worker.pid])
            await caller.call("fan_in", count)
            found[count].append(1000 * (cpu_seconds([worker.pid]) - before) / count)
    print("\n| children | the worker's ms of CPU time for each |\n|--:|--:|")
    print("\n".join(f"| {count:,} | {statistics.median(times):.2f} |" for count, times in found.items()), flush=True)

"""Runs the rows stage by stage, with the systems in turns."""

import asyncio
import json
import math
import statistics
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.delays import go_program
from bench.external import python_with
from bench.programs import on_build, running
from bench.report import Result
from bench.runner import ERRORS
from bench.turns import Numbers, Turn
from bench.wide.commands import Commands
from bench.wide.rows import STAGES, Row
from bench.wide.sides import Side, System, filled

LOCK_FILE: Final = Path(__file__).with_name("requirements.lock")
LONG_SECONDS: Final = 0.5  # a row whose step takes this long gets half of the turns


@dataclass(frozen=True)
class Plan:
    keys: int
    turns: int
    seconds: float  # of a turn, which has at least one step


async def run(systems: Sequence[System], rows: Sequence[Row], plan: Plan, keep: Callable[[Result], None]) -> None:
    """Give `keep` the result of each row."""
    stages = defaultdict(list)
    for row in rows:
        stages[STAGES.index(row.stage), row.size if row.is_whole else plan.keys].append(row)
    for (stage, keys), staged in sorted(stages.items()):
        needed = [system for system in systems if any(row.has_peer or not system.is_etcd for row in staged)]
        async with filled(needed, keys, has_users=STAGES[stage] == "users") as sides:
            for row in staged:
                figures = await measure(row, [side for side in sides if row.has_peer or not side.system.is_etcd], plan)
                keep({"row": asdict(row), "systems": figures})


async def measure(row: Row, sides: Sequence[Side], plan: Plan) -> dict[str, Result]:
    """Return each system's figures for one step, or why it has failed. A build without the feature is left out."""
    turns: dict[str, list[Numbers]] = defaultdict(list)
    failures: dict[str, Result] = {}
    async with AsyncExitStack() as programs:
        ready: dict[str, Turn | None] = {}

        async def take_turns(order: Sequence[Side]) -> None:
            for side in order:
                name = side.system.name
                try:
                    if name not in ready:
                        ready[name] = await programs.enter_async_context(prepared(row, side, plan))
                    if turn := ready[name]:
                        figures = await turn()
                        turns[name].append(figures)
                        await side.scene.check_leader()
                except (*ERRORS, subprocess.TimeoutExpired) as error:
                    ready[name] = None
                    failures[name] = {"refused": str(error) or type(error).__name__}

        await take_turns(sides)  # to warm up
        is_long = any(turn["seconds"] / turn["done"] > LONG_SECONDS for [turn] in turns.values())
        turns.clear()
        for number in range(math.ceil(plan.turns / 2) if is_long else plan.turns):
            await take_turns(sides if number % 2 else sides[::-1])
    return {name: failures.get(name) or _per_step(turns[name]) for name in ready if ready[name] or name in failures}


def _per_step(turns: list[Numbers]) -> Result:
    def rounded(name: str) -> list[float]:
        return [float(f"{turn[name] / turn['done']:.4g}") for turn in turns]

    return {"seconds": rounded("seconds")} | {name: statistics.median(rounded(name)) for name in ("members", "client")}


@asynccontextmanager
async def prepared(row: Row, side: Side, plan: Plan) -> AsyncIterator[Turn | None]:
    """Yield what takes a turn, or None if the build lacks the row's feature."""
    system, scene = side.system, side.scene
    scratch = f"/scratch/{row.name}/"
    needs_peer = system.is_etcd and (row.interface in ("client", "sync") or row.operation == "script")
    python = await python_with(LOCK_FILE) if needs_peer else system.python
    if row.interface == "kvctl":
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            commands = Commands(side, row, scratch, Path(folder), python)
            yield commands.turn if commands.exists() else None
        return

    operation = f"json-{row.operation}" if row.interface == "json" else row.operation
    urls = scene.members.urls
    task = {
        "Workload": "wide",
        "Members": urls[scene.leader :] + urls[: scene.leader],
        "Pids": scene.members.pids,
        "Login": scene.members.login,
        "IsPeer": system.is_etcd,
        "Clients": row.callers,
        "Keys": side.keys,
        "Seconds": plan.seconds,
        "Job": {
            "Operation": operation,
            "Variant": row.variant,
            "Size": row.size,
            "Past": side.past,
            "Scratch": scratch,
        },
    }
    if row.interface in ("go", "json"):
        command = [str(await asyncio.to_thread(go_program))]
    else:
        command = [*on_build(scene.members.code, python), "bench.wide.clients", row.interface]
    async with running(row.name, [*command, json.dumps(task)], {}) as program:
        yield partial(program.call, "turn") if await program.read() == "ready" else None

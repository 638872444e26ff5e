"""Counts for each process the calls of the product's functions, the loop's turns that make any, and written rows."""

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Final

from kvstore.client import Client
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App
from raft.testing.loop import SimLoop
from tests.kvstore.tasks.workers import working
from tests.sim.costs.cluster import Cluster

PACE_SECONDS: Final = 0.01
REPEATS: Final = 90  # they take about a second, so the timers that fire once a second count once, whatever their phase
_ROW_CHANGES: Final = ("WriteBatch.put", "WriteBatch.delete", "WriteBatch.delete_range")
_TURN: Final = SimLoop._run_once.__code__


@dataclass
class Cost:
    """What one role has done in `repeats` operations. Resuming a coroutine or a generator counts as a call."""

    repeats: int
    functions: Counter[str] = field(default_factory=Counter)
    busy_turns: set[tuple[str, int]] = field(default_factory=set)  # the process, and the number of the turn
    row_changes: int = 0

    @property
    def rows(self) -> float:
        return self.row_changes / self.repeats

    @property
    def calls(self) -> float:
        return self.functions.total() / self.repeats

    @property
    def turns(self) -> float:
        return len(self.busy_turns) / self.repeats

    def __str__(self) -> str:
        lines = [f"{count / self.repeats:8.2f} {name}" for name, count in sorted(self.functions.items())]
        return "\n".join([f"{self.calls:.1f} calls in {self.turns:.1f} turns, {self.rows:.1f} rows", *lines])


async def count(cluster: Cluster, operation: Callable[[], Awaitable[object]], repeats: int) -> dict[str, Cost]:
    """Return the costs of the leader, of both followers together, and of the client."""
    await operation()  # the first one connects and fills the caches
    loop = cluster.loop
    roles = {member.process: "leader" if member.leads else "followers" for member in cluster.members}
    roles[loop.root] = "client"
    costs: dict[str, Cost] = defaultdict(lambda: Cost(repeats))
    turn = 0

    def on_event(frame: FrameType, event: str, function: object) -> None:
        nonlocal turn
        if event == "c_call" and getattr(function, "__qualname__", "") in _ROW_CHANGES:
            costs[roles[loop.current]].row_changes += 1
        if event != "call":
            return
        code = frame.f_code
        module = frame.f_globals.get("__name__", "")
        is_product = module.startswith(("kvstore.", "raft.")) and not module.startswith("raft.testing")
        if code is _TURN:
            turn += 1
        elif is_product:
            cost = costs[roles[loop.current]]
            cost.functions[f"{module}:{code.co_qualname}"] += 1
            cost.busy_turns.add((loop.current.name, turn))

    sys.setprofile(on_event)
    try:
        for _ in range(repeats):
            await operation()
    finally:
        sys.setprofile(None)
    return dict(costs)


async def paced(request: Callable[[], Awaitable[object]]) -> None:
    await request()
    await asyncio.sleep(PACE_SECONDS)


async def count_task(cluster: Cluster) -> dict[str, Cost]:
    """Count a task from its submission to its result. The client's cost includes that of the worker."""
    app = App(cluster.leader.address)

    @app.task(name="echo", queue="served")
    async def echo(number: int) -> int:
        return number

    async def run() -> None:
        await (await app.submit(echo, 1)).result()

    async with app, working(app):
        return await count(cluster, partial(paced, run), REPEATS)


async def count_all(cluster: Cluster) -> dict[str, dict[str, Cost]]:
    """Return the costs by operation. Those of a request include the members' other work during its pause."""
    async with Client(cluster.leader.address) as client:
        put = await count(cluster, partial(paced, lambda: client.put("key", "value")), REPEATS)
        submission = await count(cluster, partial(paced, lambda: client.tasks.submit([Task(name="job")])), REPEATS)
        # A cluster must also rest while it has distant deadlines.
        await client.put("expiring", "value", ttl=3600)
        await client.tasks.submit([Task(name="job", delay_ms=3_600_000)])
    await asyncio.sleep(4)  # the fitness polls return to the heartbeats
    idle = await count(cluster, partial(asyncio.sleep, 1), 10)
    return {"put": put, "submission": submission, "idle second": idle, "task": await count_task(cluster)}

"""Measurements with etcd's own Go client. The load program is in bench/go."""

import asyncio
import json
from typing import Final

from bench import measure
from bench.delays import go_program
from bench.external import run
from bench.measure import Numbers, RefusedError, Scene

SECONDS_MAX: Final = 3600.0


async def load(
    scene: Scene, workload: str, clients: int, share: float = 0.0, *, follower: bool = False, **task: int
) -> Numbers:
    """Run a workload of the Go program. `share` is the fraction of `effort.keys` that the workload creates first."""
    program = await asyncio.to_thread(go_program)
    urls = scene.members.urls
    effort = scene.effort
    first = urls.index(scene.follower_url if follower else scene.leader_url)
    described = {
        "Workload": workload,
        "Members": urls[first:] + urls[:first],
        "Pids": scene.members.pids,
        "Clients": clients,
        "Keys": round(share * effort.keys),
        "Seconds": effort.seconds,
        "WarmUp": effort.warm_up,
        "Login": scene.members.login,
        **task,
    }
    code, output = await run(str(program), json.dumps(described), seconds=SECONDS_MAX)
    if code:
        raise RefusedError(output[-2000:])
    numbers: Numbers = json.loads(output)
    return numbers


async def filled_store(scene: Scene, share: float) -> Numbers:
    """Create a fraction of `effort.keys` in transactions, and then measure memory and a restart."""
    await measure.seed(scene, 100)  # the restart measurement reads one of these keys
    await load(scene, "fill", 1, share)
    return await measure.idle(scene) | await measure.restart(scene)

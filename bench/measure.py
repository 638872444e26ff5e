"""Measurements on a running cluster. Each measurement is a function that returns its figures by name.

A measurement raises RefusedError if a call has failed, or if the revision has not risen by the number of puts.
Connections go to the leader of both systems.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

from bench.channel import CallFailedError, dial
from bench.clusters import Members, State
from bench.load import WARM_UP_SECONDS, Load, Measured, Operation, connect, disconnect
from bench.messages import RANGE, Keys

Numbers = dict[str, Any]
PERCENTS: Final = {"p50_ms": 50, "p99_ms": 99}
MIB: Final = 1 << 20
REST_SECONDS: Final = 2.0  # before memory is measured
RESTART_SECONDS: Final = 600.0
POLL_SECONDS: Final = 0.01
STATE_SECONDS: Final = 30.0  # a leader may still be busy with the last load


class RefusedError(Exception):
    """The measurement failed, so it has no figure. The message says why."""


@dataclass(frozen=True)
class Effort:
    """How long a measurement takes, and how much data it uses."""

    seconds: float = 5.0  # of each window
    warm_up: float = WARM_UP_SECONDS  # seconds before each window
    keys: int = 1_000_000  # the rows that need many keys create a fraction of these
    seed: int = 5000  # keys that exist before the small rows begin


QUICK: Final = Effort(seconds=1.0, keys=20_000)


@dataclass
class Scene:
    """A running cluster, and the keys on it."""

    members: Members
    leader: int
    effort: Effort
    keys: Keys = field(default_factory=Keys)

    @property
    def leader_url(self) -> str:
        return self.members.urls[self.leader]

    @property
    def follower_url(self) -> str:
        return self.members.urls[(self.leader + 1) % self.members.size]

    async def state(self) -> State:
        found = await self.members.state(self.leader, STATE_SECONDS)
        if found is None:
            raise RefusedError(f"the leader does not answer\n{self.members.log_tail(self.leader)}")
        return found

    async def check_leader(self) -> None:
        """Raise RefusedError if the load has gone to a former leader. The next measurement gets the new one."""
        state = await self.state()
        if state.leader != state.member_id:
            self.leader = await self.members.settled()
            raise RefusedError("the leader has changed")


async def seed(scene: Scene, count: int) -> None:
    """Put this many new keys, with 1,000 calls in flight."""
    await _driven(scene, scene.keys.put(), lambda load: load.counted(1000, count), connections=100)


async def closed(scene: Scene, operation: Operation, *, connections: int) -> Numbers:
    """Run a closed loop with one call in flight on every connection."""
    return await _driven(
        scene,
        operation,
        lambda load: load.closed(connections, scene.effort.seconds, scene.effort.warm_up),
        connections=connections,
    )


async def _driven(
    scene: Scene,
    operation: Operation,
    run: Callable[[Load], Awaitable[Measured]],
    connections: int,
) -> Numbers:
    before = await scene.state()
    opened = await connect([scene.leader_url], connections, scene.members.context)
    try:
        measured = await run(Load(opened, lambda: operation, scene.members.pids))
    finally:
        await disconnect(opened)
    check(measured, before, await scene.state())
    return as_numbers(measured)


def check(measured: Measured, before: State, after: State) -> None:
    """Raise RefusedError unless all calls succeeded and the revision has risen by the number of writes."""
    if measured.failed:
        raise RefusedError("calls failed: " + ", ".join(f"{count} x {why}" for why, count in measured.failed.items()))
    moved = after.revision - before.revision
    if moved != measured.writes:
        raise RefusedError(f"the revision moved by {moved} where {measured.writes} writes were answered")
    if not measured.done:
        raise RefusedError("no call was answered")


def as_numbers(measured: Measured) -> Numbers:
    percentiles = measured.histogram.percentiles(PERCENTS.values())
    return {
        "rate": measured.done / measured.seconds,
        **{name: seconds * 1000 for name, seconds in zip(PERCENTS, percentiles, strict=True)},
        "cpu_us": measured.server_cpu / measured.done * 1e6,
        "generator_cpu_us": measured.generator_cpu / measured.done * 1e6,
        "generator_share": measured.generator_cpu / measured.seconds,
        "done": measured.done,
        "seconds": measured.seconds,
    }


async def idle(scene: Scene) -> Numbers:
    """Measure the memory of idle members."""
    await asyncio.sleep(REST_SECONDS)
    return {"rss_mb": scene.members.rss_bytes() / MIB}


async def restart(scene: Scene) -> Numbers:
    """Kill and restart all members, and measure the seconds until a linearizable read finds its key."""
    members = scene.members
    members.stop()
    began = time.perf_counter()
    for number in range(members.size):
        members.start_member(number)
    reads = [asyncio.create_task(_first_read(scene, number)) for number in range(members.size)]
    try:
        for first in asyncio.as_completed(reads, timeout=RESTART_SECONDS):
            await first
            break
        seconds = time.perf_counter() - began
    except TimeoutError:
        raise RefusedError(f"no read within {RESTART_SECONDS:.0f} s of the start\n{members.log_tail()}") from None
    finally:
        for read in reads:
            read.cancel()
        await asyncio.gather(*reads, return_exceptions=True)
    scene.leader = await members.settled()
    return {"restart_s": seconds}


async def _first_read(scene: Scene, number: int) -> None:
    get = scene.keys.get()
    message = get.message()
    while True:
        try:
            channel = await dial(scene.members.urls[number], scene.members.context)
        except OSError:
            await asyncio.sleep(POLL_SECONDS)
            continue
        try:
            response = await channel.ask(RANGE, message, RESTART_SECONDS)
        except CallFailedError:
            await asyncio.sleep(POLL_SECONDS)
            continue
        finally:
            await channel.close()
        if not get.right(response):
            raise RefusedError("the first linearizable read after the restart does not find a key that was put")
        return

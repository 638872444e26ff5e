"""Measurements on a running cluster. Each measurement is a function that returns its figures by name.

A measurement raises RefusedError if a call has failed, or if the revision has not risen by the number of puts. Except
in the follower rows, connections go to the leader of both systems.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from bench.channel import CallFailedError, dial
from bench.clusters import Members, State, cpu_seconds
from bench.load import WARM_UP_SECONDS, Load, Measured, Operation, connect, disconnect
from bench.messages import RANGE, Keys

Numbers = dict[str, Any]
PERCENTS: Final = {"p50_ms": 50, "p90_ms": 90, "p99_ms": 99, "p999_ms": 99.9}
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
    keys: int = 1_000_000  # in the rows with a million keys
    seed: int = 20_000  # keys that exist before the small rows begin
    watchers: int = 1000
    h2load: int = 100_000  # requests
    updates: int = 10  # per object in the large store
    history: bool = True  # whether kvstore keeps that store's compacted history, as it does by default


QUICK: Final = Effort(seconds=1.0, keys=20_000, seed=5000, watchers=100, h2load=5000, updates=2)


@dataclass
class Scene:
    """A running cluster, and the keys on it."""

    members: Members
    leader: int
    effort: Effort
    progress: Callable[[str], None] = field(default=lambda text: None)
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
    """Puts this many keys before anything is measured."""
    await counted(scene, count=count)


async def closed(
    scene: Scene,
    pick: Callable[[Keys], Callable[[], Operation]],
    *,
    connections: int,
    each: int = 1,
    follower: bool = False,
    large: bool = False,
) -> Numbers:
    """Run a closed loop with `each` calls in flight on every connection."""
    return await _driven(
        scene,
        pick(scene.keys),
        lambda load: load.closed(connections * each, scene.effort.seconds, scene.effort.warm_up),
        connections=connections,
        url=scene.follower_url if follower else scene.leader_url,
        large=large,
    )


async def paced(scene: Scene, *, rate: float, connections: int = 50) -> Numbers:
    """Put at a fixed rate. Each latency counts from when the put was due."""
    put = scene.keys.put()
    numbers = await _driven(
        scene,
        lambda: put,
        lambda load: load.paced(rate, scene.effort.seconds),
        connections=connections,
        url=scene.leader_url,
    )
    return {**numbers, "offered": rate}


async def counted(scene: Scene, *, count: int | None = None, connections: int = 100, each: int = 10) -> Numbers:
    """Put `count` new keys, by default `effort.keys`."""
    put = scene.keys.put()
    return await _driven(
        scene,
        lambda: put,
        lambda load: load.counted(connections * each, count or scene.effort.keys),
        connections=connections,
        url=scene.leader_url,
    )


async def _driven(
    scene: Scene, pick: Callable[[], Operation], run: Any, *, connections: int, url: str, large: bool = False
) -> Numbers:
    before = await scene.state()
    opened = await connect([url], connections, scene.members.context, large=large)
    try:
        measured: Measured = await run(Load(opened, pick, scene.members.pids))
    finally:
        await disconnect(opened)
    after = await scene.state()
    check(measured, before, after)
    numbers = as_numbers(measured)
    if measured.writes:
        numbers["batch"] = measured.writes / max(1, after.raft_index - before.raft_index)
    numbers["rss_mb"] = scene.members.rss_bytes() / MIB
    return numbers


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
        "histogram": measured.histogram.to_json(),
    }


async def idle(scene: Scene) -> Numbers:
    """Measure the memory of idle, empty members."""
    await asyncio.sleep(REST_SECONDS)
    return {"rss_mb": scene.members.rss_bytes() / MIB}


async def idle_cpu(scene: Scene) -> Numbers:
    """Measure the mean CPU time that an idle member takes in a second."""
    pids = scene.members.pids
    before = cpu_seconds(pids)
    await asyncio.sleep(scene.effort.seconds)
    return {"cpu_ms": (cpu_seconds(pids) - before) * 1000 / scene.effort.seconds / len(pids)}


async def sizes(scene: Scene) -> Numbers:
    """Measure memory and disk space after the load."""
    await asyncio.sleep(REST_SECONDS)
    return {"rss_mb": scene.members.rss_bytes() / MIB, "disk_mb": scene.members.disk_bytes() / MIB}


async def total(scene: Scene) -> Numbers:
    """Counts all keys by their prefix, again and again."""
    operation = scene.keys.total(scene.keys.count)
    return await closed(scene, lambda keys: lambda: operation, connections=1)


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
    await asyncio.sleep(REST_SECONDS)
    return {"restart_s": seconds, "rss_mb": members.rss_bytes() / MIB}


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

"""The faults of programs and their connections, and what other users of a cluster do to them."""

import asyncio
import math
from contextlib import suppress
from typing import Final

from kvstore.client.errors import ClientError, Compacted, IdempotencyKeyExpired, LeaseNotFound, NoSpace, Unavailable
from raft.testing.loop import SECOND, Process
from tests.sim.member.testbed import Caller, SimTestbed
from tests.sim.raft.rng import SimRng
from tests.support.workloads.base import OUTAGES, persistently

_BURST_CALLS: Final = 50
_BURST_BYTES: Final = 30_000
_FILLER_BYTES: Final = 150_000


def _victims(testbed: SimTestbed, rng: SimRng, processes: list[Process]) -> list[Process]:
    victims = rng.sample(processes, min(len(processes), rng.between(1, len(processes) // 2 + 1)))
    testbed.world.note("victims", " ".join(victim.name for victim in victims))
    return victims


async def kill_program(testbed: SimTestbed, rng: SimRng) -> None:
    for process in _victims(testbed, rng, list(testbed.supervised)):
        testbed.kill(process, is_silent=rng.chance(0.4))


async def pause_program(testbed: SimTestbed, rng: SimRng) -> None:
    victims = _victims(testbed, rng, testbed.processes)
    for process in victims:
        process.pause()
    await testbed.world.wait(rng.log_uniform(0.5, 8))
    for process in victims:
        process.resume()


async def cut_program(testbed: SimTestbed, rng: SimRng) -> None:
    """Hold up what some programs send or receive. In the end it arrives, or their connections are reset."""
    tcp = testbed.world.tcp
    seconds = rng.log_uniform(0.3, 6)
    victims = _victims(testbed, rng, testbed.processes)
    for process in victims:
        rng.choice([tcp.deaf_until, tcp.deaf_until, tcp.mute_until])[process] = tcp.loop.now + int(seconds * SECOND)
    await asyncio.sleep(seconds - 0.001)
    for process in victims:
        if rng.chance(0.6):
            tcp.reset(process)


async def tear_connections(testbed: SimTestbed, rng: SimRng) -> None:
    """For a while, let connections break at any byte, such as between the messages of one response."""
    world = testbed.world
    bytes_max = rng.choice([1000, 3000, 30_000])
    for _ in range(rng.between(5, 30)):
        for member in world.members:
            for end in world.tcp.ends_of(member.process):
                if end.bytes_until_reset == math.inf:
                    end.bytes_until_reset = int(rng.log_uniform(bytes_max / 30, bytes_max))
        await world.wait(0.1)
    for end in world.tcp.ends:
        end.bytes_until_reset = math.inf


async def time_jump(testbed: SimTestbed, rng: SimRng) -> None:
    """Stop all processes for long. Some programs lose their last responses, and return later than the others."""
    world = testbed.world
    span = rng.choice([30, 200, 700, 700, 1200, 1200, 1200, 1200]) * SECOND
    away = [process for process in testbed.processes if rng.chance(0.8)]
    for process in away:
        world.tcp.deaf_until[process] = world.loop.now + span + 5 * SECOND
    await asyncio.sleep(1)
    for process in away:
        process.pause()
    world.note("jumps", f"by {span // SECOND} s; away: {' '.join(process.name for process in away)}")
    world.loop.now += span
    world.jumped += span
    await asyncio.sleep(3.999)
    for process in away:
        world.tcp.reset(process)
        process.resume()


async def burst(testbed: SimTestbed, rng: SimRng) -> None:
    """Let another part of some programs use their clients for many large reads or many puts."""

    async def send(caller: Caller, reads: bool) -> None:
        key = f"{caller.user}.burst/key"
        call = caller.client.get if reads else caller.client.put
        with suppress(ClientError):  # the workload may close its client, or take its user's permissions away
            await caller.client.put(key, b"x" * _BURST_BYTES * reads)
            await asyncio.gather(*(call(key, timeout=20) for _ in range(_BURST_CALLS)))

    callers = [caller for caller in testbed.callers if caller.process.alive]
    for caller in rng.sample(callers, min(len(callers), 2)):
        caller.process.spawn(send(caller, rng.chance(0.8)))


async def compaction(testbed: SimTestbed, rng: SimRng) -> None:
    with suppress(*OUTAGES, Compacted):
        revision = (await testbed.root.get("probe")).header.revision
        await testbed.root.compact(max(1, revision - rng.choice([0, 0, 3, 20])))


async def full_store(testbed: SimTestbed, rng: SimRng) -> None:
    """Fill the store for a few seconds. The members must reclaim the space, and disarm their alarms."""
    client = testbed.root
    lease = await persistently(lambda: client.lease_grant(3600))  # its end also fences a put that comes late
    with suppress(NoSpace):
        for number in range(10):
            with suppress(Unavailable, IdempotencyKeyExpired, LeaseNotFound):
                await client.put(f"filler/{number}", b"x" * _FILLER_BYTES, lease=lease.id)
    await testbed.world.wait(rng.log_uniform(1, 6))
    with suppress(LeaseNotFound):
        await persistently(lambda: client.lease_revoke(lease.id))
    while (await persistently(client.alarms)).alarms:
        await asyncio.sleep(0.5)

"""The faults of members, their disks, their clocks and their network."""

import asyncio
from typing import Final

from raft.testing.loop import MILLISECOND, SECOND
from raft.types import NO_NODE
from tests.sim.member.clocks import wrong_offset
from tests.sim.member.faults import sicknesses
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.raft.network import Link
from tests.sim.raft.rng import SimRng

_SICK_SECONDS: Final = (0.5, 6)  # long enough for a client to try another member


def _victim(world: World, rng: SimRng) -> Member:
    """Choose a member, with a bias towards the leader, where faults have the most effect."""
    leaders = [member for member in world.members if member.leads]
    victim = rng.choice(leaders if leaders and rng.chance(0.4) else world.members)
    victim.note("victim")
    return victim


def _span(world: World, rng: SimRng) -> int:
    return int(rng.log_uniform(world.options.heartbeat_ms * MILLISECOND, 3 * world.options.election_timeout))


def _recovery_time(world: World, rng: SimRng) -> int:
    return world.loop.now + rng.between(*(int(seconds * SECOND) for seconds in _SICK_SECONDS))


# Processes and disks


async def crash(world: World, rng: SimRng) -> None:
    """kill -9: files keep what was written, and rows that were not flushed are lost."""
    _kill(world, _victim(world, rng), _span(world, rng), power=False)


async def power_cut(world: World, rng: SimRng) -> None:
    """Writes that were not synced are lost, kept or torn."""
    victim = _victim(world, rng)
    if rng.chance(0.4) and victim.process is not None:
        victim.cut_next = rng.between(1, 2)
    else:
        _kill(world, victim, _span(world, rng), power=True)


async def power_cut_all(world: World, rng: SimRng) -> None:
    span = _span(world, rng)
    for member in world.members:
        _kill(world, member, rng.between(1, span), power=True)


def _kill(world: World, member: Member, span: int, power: bool) -> None:
    if member.process is not None:
        if member.leads:
            world.mark("leader_killed")
        member.kill(power)
        world.later(span, world.restart, member)


async def stop(world: World, rng: SimRng) -> None:
    """SIGTERM."""
    victim = _victim(world, rng)
    if victim.serves:
        process = victim.process
        victim.stop()
        while victim.process is process:
            await asyncio.sleep(0.1)


async def disk_failure(world: World, rng: SimRng) -> None:
    """An fsync fails, and the member must exit."""
    _victim(world, rng).fail_next = True


async def slow_disk(world: World, rng: SimRng) -> None:
    _victim(world, rng).slow_until = world.loop.now + _span(world, rng)


async def pause(world: World, rng: SimRng) -> None:
    victim = _victim(world, rng)
    if process := victim.process:
        if victim.leads:
            world.mark("leader_paused")
        process.pause()
        world.later(_span(world, rng), process.resume)


async def sickness(world: World, rng: SimRng) -> None:
    victim = rng.choice(world.members)
    seconds = (_recovery_time(world, rng) - world.loop.now) / SECOND
    fall_sick = rng.choice(sicknesses.OF_THE_MACHINE)
    if victim.serves:
        victim.note(fall_sick.__name__, f"for {seconds:.1f} s")
        await fall_sick(world, victim, seconds)


async def clock_change(world: World, rng: SimRng) -> None:
    """Change a clock in the way that the run's conditions allow."""
    options = world.options
    victim = world.by_name.get(f"m{options.wrong_clock}") or _victim(world, rng)
    if victim.process is not None:
        victim.process.set_rate(1 + options.clock_error * (2 * rng.random() - 1))
    if options.wrong_clock:
        victim.wall_offset = rng.choice([0, wrong_offset(rng), wrong_offset(rng)])
    elif "skew" in options.kinds:
        victim.wall_offset += int((2 * rng.random() - 1) * rng.log_uniform(0.01, 300) * SECOND)
    victim.note("wall clock", f"{victim.wall_offset / SECOND:.3f} s off")


async def transfer(world: World, rng: SimRng) -> None:
    async def move(leader: Member, to: int) -> None:
        if await leader.server.node.transfer_leadership(to):
            world.mark("transferred")

    for member in world.members:
        if member.leads and member.serves:
            member.spawn(move(member, rng.choice([NO_NODE, *[one.id for one in world.members if one is not member]])))


# The network between members


async def partition(world: World, rng: SimRng) -> None:
    """One isolated member, two sides, two bridged sides, or one pair."""
    ids = rng.sample([member.id for member in world.members], len(world.members))
    half = rng.between(1, max(len(ids) - 1, 1))
    shapes = [(ids[:half], ids[half:]), (ids[:half], ids[half + 1 :]), (ids[:1], ids[1:2])]
    side, other = rng.choice(shapes) if rng.chance(0.7) else ([_victim(world, rng).id], ids)
    share = 0.5 if rng.chance(0.2) else 1
    _cut(world, rng, [link for a in side for b in other for link in ((a, b), (b, a)) if a != b and rng.chance(share)])


async def one_way(world: World, rng: SimRng) -> None:
    victim = _victim(world, rng).id
    others = [member.id for member in world.members if member.id != victim and rng.chance(0.75)]
    inward = rng.chance(0.5)
    _cut(world, rng, [(other, victim) if inward else (victim, other) for other in others])


def _cut(world: World, rng: SimRng, links: list[Link]) -> None:
    span = _span(world, rng)
    names = " ".join([f"{world.name_of(a)}-x{world.name_of(b)}" for a, b in links])
    world.note("cut", f"for {span / MILLISECOND:.1f} ms: {names}")
    world.network.cut(links)
    world.later(span, world.network.mend, links)


async def clog(world: World, rng: SimRng) -> None:
    """Hold up the messages on some or all of a member's links."""
    victim = _victim(world, rng)
    until = world.loop.now + _span(world, rng)
    share = rng.choice([0.6, 1.0])
    for other in world.members:
        for link in ((victim.id, other.id), (other.id, victim.id)):
            if rng.chance(share):
                world.network.clogged[link] = until // 1000


async def late_messages(world: World, rng: SimRng) -> None:
    """Hold up all that a member sends to its peers, including the writes that it forwards."""
    victim = rng.choice(world.members)
    victim.note("victim")
    until = _recovery_time(world, rng)
    for other in world.members:
        world.network.clogged[victim.id, other.id] = until // 1000
    await asyncio.sleep((until - world.loop.now) / SECOND)


# The connections of a member's clients


async def late_connections(world: World, rng: SimRng) -> None:
    until = _recovery_time(world, rng)
    for end in world.tcp.ends_of(_victim(world, rng).process):
        rng.choice([end, end.peer]).hold_up(until)


async def reset_connections(world: World, rng: SimRng) -> None:
    """Lose the last responses too."""
    ends = world.tcp.ends_of(_victim(world, rng).process)
    for end in ends:
        end.hold_up(world.loop.now + SECOND // 2)
    await asyncio.sleep(rng.random() / 2)
    for end in ends:
        end.peer.close()

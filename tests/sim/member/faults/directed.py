"""Scripted faults, for bugs that need a specific sequence of events and that random faults rarely find.

Random faults continue meanwhile, so a script gives up if the cluster is not in the state that it needs. When the fault
phase ends, a script's held messages and cut links are released, and the script does nothing more.

- old_revoke: a leader's appends are held while a lease expires, so its revocation is delayed. Then either this leader
renews the lease (S-59), or it is partitioned or paused until a new leader has renewed the lease, and the old revocation
then reaches the new leader (S-58).
- late_forward: a forwarded request is delivered again after its leader has restarted and been re-elected (S-65).
- bad_moment: a new learner requests promotion while it receives no entries, or while a voter is down (S-92).
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.command import Op
from raft.messages import AppendEntries, Forward
from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.raw.leases import keep_alive
from tests.sim.member.world import World
from tests.sim.raft.network import Hold, Link
from tests.sim.raft.rng import SimRng

_PUT: Final = PutRequest(key=b"probe").SerializeToString()
STEP_SECONDS: Final = 0.01  # the polling interval
_SOON_SECONDS: Final = 0.4  # the leader's appends are held from this long before a lease expires


async def old_revoke(world: World, rng: SimRng) -> None:
    if not world.leases or not await _until(world, 5.0, lambda: _due_soon(world)):
        return
    old = _leader(world)
    assert old is not None
    assert old.process is not None
    process = old.process
    old.note("old_revoke", "a lease is due: appends are held")
    holds = [world.network.hold(member.id, (AppendEntries,)) for member in world.members]
    if rng.chance(0.7):  # behind an entry in flight, the revocation waits to be forwarded later
        process.call_soon(old.server.replica.propose, [Proposal(Op.PUT, _PUT, lambda _: None)])
    await _until(world, 2.0, lambda: bool(_revoking(old)) or not old.leads)
    if world.calm:
        return
    leases = [log for log in world.leases if log.id in _revoking(old)]
    if not leases or not old.leads or old.process is not process:
        _release(world, holds)
    elif rng.chance(0.3):
        renewals = [asyncio.ensure_future(keep_alive(world, log, old)) for log in leases]
        await asyncio.sleep(rng.random() * world.options.election_timeout / SECOND / 2)
        _release(world, holds)
        await asyncio.gather(*renewals)
        world.mark("renewed_while_revoking")
    else:
        links = _links(world, old)
        await _depose(world, old, links, holds, stalled=rng.chance(0.3))
        new = _leader(world, but=old)
        if new is not None and not world.calm:
            await asyncio.gather(*[keep_alive(world, log, new) for log in leases])
        if not world.calm:
            world.network.mend(links)
        if process.alive and process.paused:
            process.resume()


async def _depose(world: World, old: Member, links: list[Link], holds: list[Hold], stalled: bool) -> None:
    """Partition or pause the leader until another member is elected. Then release the held appends, now stale."""
    old.note("old_revoke", "stalled" if stalled else "cut off")
    assert old.process is not None
    if stalled:
        old.process.pause()
    world.network.cut(links)
    await _until(world, 4 * world.options.election_timeout / SECOND, lambda: _leader(world, but=old) is not None)
    _release(world, holds)


async def late_forward(world: World, rng: SimRng) -> None:
    leader = _leader(world)
    if leader is None:
        return
    leader.note("late_forward", "what is forwarded to it will come again")
    hold = world.network.hold(leader.id, (Forward,))
    await _until(world, 2.0, lambda: bool(hold.held))
    first = hold.held[:1]
    world.network.release(hold)
    applied = max(world.log, default=0) + 3
    await _until(world, 2.0, lambda: max(world.log, default=0) >= applied)
    if not first or world.calm or leader.process is None or leader not in world.members:
        return
    leader.kill(power=False)
    world.restart(leader)
    hold = world.network.hold(leader.id, (Forward,))
    for _ in range(5):
        await _until(world, 2.0, lambda: leader.serves and _leader(world) is not None)
        now = _leader(world)
        if now is None or now is leader or world.calm:
            break
        assert now.server is not None
        now.spawn(now.server.node.transfer_leadership(leader.id))
        await _until(world, 1.0, lambda: leader.leads)
    hold.held[:0] = first  # the duplicate overtakes everything that its sender has forwarded since
    world.network.release(hold)


async def bad_moment(world: World, rng: SimRng, learner: Member) -> None:
    if world.calm:
        return
    seconds = world.options.settings["vote_after"] + 3
    voter = rng.choice([one for one in world.members if not one.leads] or [learner])
    if voter is not learner and voter.process is not None and rng.chance(0.5):
        voter.note("bad_moment", "crashes")
        voter.kill(power=False)
        world.later(int(seconds * SECOND), world.restart, voter)
        await _until(world, seconds, lambda: False)
    else:
        if not await _until(world, 3, lambda: learner.is_published):
            return
        learner.note("bad_moment", "appends are held")
        hold = world.network.hold(learner.id, (AppendEntries,))
        await _until(world, seconds, lambda: False)
        world.network.release(hold)


def _leader(world: World, but: Member | None = None) -> Member | None:
    """Return the running leader with the highest term, other than `but`."""
    found = [
        member
        for member in world.members
        if member is not but and member.leads and member.serves and not _paused(member)
    ]
    return max(found, key=lambda member: member.term, default=None)


def _paused(member: Member) -> bool:
    return member.process is None or member.process.paused


def _due_soon(world: World) -> bool:
    """Return whether a lease is about to expire on the leader."""
    leader = _leader(world)
    if leader is None or leader.server is None or len(world.members) < 3:
        return False
    lessor = leader.server.leases.lessor
    now = leader.server.replica.now()
    return any(0 < lessor._schedule.expiry(lease) - now < _SOON_SECONDS for lease in lessor._leases.values())


def _revoking(member: Member) -> list[int]:
    return list(member.server.leases.lessor._revoking) if member.server is not None else []


def _links(world: World, member: Member) -> list[Link]:
    others = [other.id for other in world.members if other is not member]
    return [(member.id, other) for other in others] + [(other, member.id) for other in others]


def _release(world: World, holds: list[Hold]) -> None:
    for hold in holds:
        world.network.release(hold)


async def _until(world: World, seconds: float, condition: Callable[[], bool]) -> bool:
    """Wait for a condition. Return False on a timeout, or when the fault phase ends."""
    end = world.loop.now + int(seconds * SECOND)
    while not world.calm and world.loop.now < end:
        if condition():
            return True
        await asyncio.sleep(STEP_SECONDS)
    return False


SCRIPTS: Final = {"old_revoke": old_revoke, "late_forward": late_forward}

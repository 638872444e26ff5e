"""Runs one seed: a small cluster runs first with faults and then without, while its invariants are checked.

Crashed members must be detected. Members that are only slow, partly partitioned or suspected must not stay declared
dead, and a removed member must not return.
"""

from hashlib import sha256

from kvstore.gossip.messages import State
from tests.sim.gossip.world import World
from tests.sim.raft.clock import SECOND
from tests.sim.raft.rng import SimRng

FAULT_SECONDS = 40.0
# The time allowed to notice a change: every member must be probed once, and an unconfirmed suspicion lasts 24 s.
NOTICED_SECONDS = 45.0


def run(seed: int) -> tuple[str, str]:
    """Run one seed. Return the violation, or "" if there is none, and a hash of the run's events."""
    rng = SimRng(seed, "plan")
    world = World(seed, rng.between(3, 12), loss=rng.choice([0.0, 0.05, 0.2]))
    events: list[str] = []
    world.on_death = lambda witness, member: events.append(f"{world.now:.6f} {witness} takes {member} for dead")
    try:
        _faults(world, rng)
        _peace(world, rng)
        violation = ""
    except AssertionError as error:
        violation = str(error).splitlines()[0]
    return violation, sha256(f"{events}{world.sent}".encode()).hexdigest()[:16]


def _faults(world: World, rng: SimRng) -> None:
    world.run(5)
    healthy, one, *others = world.members
    is_pair_cut = rng.chance(0.5)
    if is_pair_cut:  # these two cannot reach each other, but all others reach both
        world.cut = {(healthy, one), (one, healthy)}
    elif rng.chance(0.5):  # this member can send, but receives nothing
        world.cut = {(other, one) for other in world.members}
    crashed = [other for other in others[1:] if rng.chance(0.2)]
    for member in crashed:
        world.crash(member)
    if others[1:] and rng.chance(0.5):
        world.away[others[0]] = world.clock.now + rng.between(1, 5) * SECOND
    world.run(FAULT_SECONDS)
    if is_pair_cut and others and not (crashed or world.away or world.loss):
        assert not world.suspicions, "a member is suspected, which others reach"
    for member in crashed:
        world.start(member)


def _peace(world: World, rng: SimRng) -> None:
    world.cut = set()
    world.loss = 0.0
    world.run(NOTICED_SECONDS)
    for member in world.members:
        assert not world.thought_dead(member), f"{world.thought_dead(member)} still take {member} for dead"
    removed = world.members[0]
    crashed = world.members[-1]
    world.remove(removed)
    world.crash(crashed)
    world.run(NOTICED_SECONDS)
    left = [node for node in world.up.values() if node.member_id in world.members]
    for node in left:
        assert removed not in node.records, f"{node.member_id} has {removed} back, which was removed"
        assert node.records[crashed].state is State.DEAD, f"{node.member_id} does not notice that {crashed} is gone"
    sent = world.sent
    world.run(20)
    rate = (world.sent - sent) / len(world.up) / 20
    assert rate < 2.5, f"{rate:.1f} messages a second of each member while nothing happens"

"""Measures failure detection times and false positives for several network conditions.

A probe finds an unreachable member within seconds. The rest of the time is the suspicion timeout, during which the
suspect can refute the suspicion. It is 4 s times the base-10 logarithm of the number of members, but at least 4 s,
and longer until two other members confirm the suspicion. When nothing changes, a member sends one ping per second and
answers one.

SWIM's analysis expects the first failed probe after 1.6 periods, regardless of the number of members. With a
suspicion timeout of 12 s, that gives 13.6 s for a thousand members.

The Lifeguard paper reports over 50 times fewer false positives than SWIM when members are slow, at a modest cost in
detection time. This simulation loses messages instead, and there the number of indirect probes matters more. That
number grows with the logarithm of the cluster size, to nine for a thousand members. With only three, false suspicions
crowd out other updates, and live members are declared dead: many without Lifeguard, and a few with it when links are
also cut.
"""

from statistics import median

from kvstore.gossip.config import Config
from tests.sim.gossip.world import World

# Plain SWIM, without Lifeguard: a member does not track its own health, and every suspicion has the shortest timeout.
SWIM = Config(health_max=0, suspicion_stretch=1)
NETWORKS = {
    "no faults": (0.0, 0.0, None),
    "20 % loss": (0.2, 0.0, None),
    "20 % loss, SWIM alone": (0.2, 0.0, SWIM),
    "20 % loss, 10 % of the ways cut": (0.2, 0.1, None),
}
WARM_UP = 3.0
CRASHED = 10
SECONDS = 25.0  # how long to observe after the crash


def measure(size: int, network: str, seed: int = 1) -> str:
    loss, cut, config = NETWORKS[network]
    world = World(seed, size, config, loss)
    ways = [(one, other) for one in world.members for other in world.members if cut and one != other]
    world.cut = {way for way in ways if world.rng.chance(cut)}
    world.settle()
    world.run(WARM_UP)
    crashed = world.members[:CRASHED]
    first: dict[int, float] = {}
    last: dict[int, float] = {}
    wrong: set[int] = set()
    begin = world.now

    def died(witness: int, member: int) -> None:
        if member in crashed:
            first.setdefault(member, world.now - begin)
            last[member] = world.now - begin
        else:
            wrong.add(member)

    world.on_death = died
    for member in crashed:
        world.crash(member)
    sent = world.sent
    world.run(SECONDS)
    known = [last[member] for member in crashed if len(world.thought_dead(member)) == len(world.up)]
    times = f"{median(first.values()):5.1f} {max(first.values()):5.1f}" if first else "    -     -"
    all_know = f"{median(known):5.1f} {max(known):5.1f}" if known else "    -     -"
    rate = (world.sent - sent) / len(world.up) / SECONDS
    return f"{network:<32} {times}   {len(known):>3} {all_know}   {len(wrong):>5} {rate:8.1f}"


def report(size: int) -> None:
    print(f"{size} members, {CRASHED} of them crash; seconds until the first notices it (median, most), how many are")
    print(
        f"known to all after {SECONDS:.0f} s and when, members wrongly taken for dead, messages a second of each member"
    )
    for network in NETWORKS:
        print(measure(size, network), flush=True)

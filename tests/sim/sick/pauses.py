"""Prints how each fault affects programs that use the real client. All times are simulated seconds.

The `direct` programs know all members and begin at the sick one. The `balanced` programs know only a load balancer.
The columns are the longest pause of each program (about 0.3 s without a fault), the failed calls, the lost locks, and
the requests sent.
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Final

from raft.testing.loop import SECOND
from tests.sim.member.balancer import BALANCER, start_balancer
from tests.sim.member.machine import observed_requests
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.sick import faults, scenarios
from tests.sim.sick.faults import Fault
from tests.sim.sick.programs import Programs, addresses_from, raise_feature_level


@contextmanager
def frozen(world: World, member: Member) -> Iterator[None]:
    member.process.pause()
    yield
    member.process.resume()


@contextmanager
def killed(world: World, member: Member) -> Iterator[None]:
    member.kill(power=False)
    yield


@contextmanager
def late_messages(world: World, member: Member) -> Iterator[None]:
    """The member's messages to its peers leave only every four seconds."""

    async def clog() -> None:
        while True:
            for other in world.members:
                world.network.clogged[member.id, other.id] = (world.loop.now + 4 * SECOND) // 1000
            await asyncio.sleep(4)

    clogging = asyncio.create_task(clog())
    yield
    clogging.cancel()


@contextmanager
def _everywhere(trouble: Callable[[World, ExitStack], None], world: World, member: Member) -> Iterator[None]:
    with ExitStack() as stack:
        trouble(world, stack)
        yield


ROWS: Final[dict[str, Fault]] = {
    "healthy": lambda world, member: nullcontext(),
    **{
        f"{fault.__name__}_at_{role}": fault
        for fault in (*scenarios._SICKNESSES, frozen, killed, late_messages)
        for role in ("leader", "follower")
    },
    **{trouble.__name__: partial(_everywhere, trouble) for trouble in scenarios._TROUBLES},
}
_COLUMNS: Final = "  put   get  lock watch failed lost  sent"


async def measure(name: str, seconds: float, world: World) -> None:
    await scenarios.start_members(world)
    await raise_feature_level(world)
    start_balancer(world)
    victim = next(member for member in world.members if member.leads == name.endswith("_at_leader"))
    sent: Counter[str] = Counter()
    with observed_requests(lambda path, request: sent.update([world.loop.current.name])):
        groups = [Programs(world, "direct", addresses_from(world, victim)), Programs(world, "balanced", [BALANCER])]
        await asyncio.sleep(2 + world.rng.random())
        sent.clear()
        victim.note("falls sick")
        with ROWS[name](world, victim):
            await asyncio.sleep(seconds)

    row = f"{name:<30}"
    for group in groups:
        pauses = " ".join(f"{pause:5.1f}" for pause in group.longest_pauses().values())
        row += f" |{pauses} {len(group.failures):6} {group.lost_locks:4} {sent[group.name]:5}"
    print(row, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.sick.pauses", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="run only the rows whose names contain one of these")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=faults.HELD_SECONDS / 2, help="how long a fault lasts")
    parser.add_argument("--trace", action="store_true", help="print every event, including the failed calls")
    options = parser.parse_args()

    print(f"{'':<30} |{'direct':^41} |{'balanced':^41}\n{'':<30} |{_COLUMNS} |{_COLUMNS}")
    names = [name for name in ROWS if any(word in name for word in options.words)]
    for name in names:
        for seed in options.seeds:
            trace: list[str] = []
            outcome = scenarios.simulate(name, partial(measure, name, options.seconds), seed, options.members, trace)
            if options.trace:
                print("\n".join(trace))
            if outcome.violation:
                print(outcome.violation)


if __name__ == "__main__":
    main()

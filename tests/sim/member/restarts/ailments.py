"""The ways in which a learner can be unwell. Each is a context manager, and the learner recovers at its end."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.restarts.cluster import Cluster
from tests.sim.member.restarts.votes import Ailment

_LARGE_VALUES: Final = 8


@asynccontextmanager
async def hung_disk(cluster: Cluster, learner: Member) -> AsyncIterator[None]:
    """The next fsync never returns. In an idle cluster, nothing shows that yet."""
    learner.fsync_ns = 3600 * SECOND
    cluster.votes.ailments[learner] = Ailment("its disk hangs")
    yield
    cluster.crash(learner)
    learner.fsync_ns = 0
    del cluster.votes.ailments[learner]
    cluster.start(learner)


@asynccontextmanager
async def hung_apply(cluster: Cluster, learner: Member) -> AsyncIterator[None]:
    recovered = asyncio.Event()
    learner.before_apply = lambda _: recovered.wait()
    cluster.votes.ailments[learner] = Ailment("its apply hangs")
    yield
    learner.before_apply = None
    recovered.set()
    del cluster.votes.ailments[learner]


@asynccontextmanager
async def copying(cluster: Cluster, learner: Member, size: int = 240_000, rate: int = 4000) -> AsyncIterator[None]:
    """The learner misses values of `size` bytes, and then copies the store at `rate` bytes per second."""
    world = cluster.world
    cluster.crash(learner)
    for number in range(_LARGE_VALUES):
        await cluster.put(b"large/%d" % number, bytes(size // _LARGE_VALUES))
    index = max(world.log)
    await asyncio.sleep(1)  # the members compact their logs
    world.network.rates[learner.id] = rate
    cluster.votes.ailments[learner] = Ailment("it copies a snapshot", lambda: not has_applied(learner, index))
    cluster.start(learner)
    await asyncio.sleep(2)
    if not has_applied(learner, index):
        world.mark("learner_copies")
    yield
    del world.network.rates[learner.id]
    del cluster.votes.ailments[learner]
    await cluster.delete(b"large/")


def has_applied(member: Member, index: int) -> bool:
    return member.server is not None and member.server.store.applied_index >= index

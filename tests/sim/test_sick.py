"""Runs a few scenarios with sick members. `make sim WHAT=sick` runs all, and `make mutants ARGS=H-` their mutants."""

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import KvError
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.scripted_cluster import simulate, until
from tests.sim.sick.scenarios import MARKS, run

QUICK = (
    "hung_apply_at_leader",
    "slow_fsync_at_leader",
    "all_disks_are_slow",
    "handover_fails_no_write",
    "leader_renews_leases_slowly",
    "only_member_has_a_hung_fsync",
    "leader_computes_a_large_entry",
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in MARKS]
)
def test_scenario(name: str) -> None:
    assert run(MARKS.index(name) + 1).violation == ""


def test_stale_plan_promotes_nobody_after_a_voter_and_the_learner_have_frozen(tmp_path: Path) -> None:
    async def script(world: World, leader: Member, learner: Member) -> None:
        membership = leader.server.membership
        await until(lambda: learner.server.published.is_set() and leader.server.peers.is_connected(learner.id))
        await leader.spawn(membership.roles.demote(learner.id, {member.id: True for member in world.members}))
        await asyncio.sleep(1)
        learner.process.pause()
        next(member for member in world.members if member not in (leader, learner)).process.pause()
        with pytest.raises(KvError, match="does not respond"):
            await asyncio.wait_for(leader.spawn(membership.roles.promote(learner.id)), 30)
        await asyncio.sleep(3)
        assert leader.leads

    simulate(tmp_path, script, autopilot=False, size=4)

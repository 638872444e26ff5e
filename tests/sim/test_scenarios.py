"""Runs the Raft simulator with chosen faults, and runs the exhaustive search."""

from dataclasses import replace

import pytest

from raft.types import Role
from tests.sim.raft import Plan, run
from tests.sim.raft.exhaustive import Bounds, Search, Violation
from tests.sim.raft.nemesis import draw_faults
from tests.sim.raft.options import Options, draw
from tests.sim.raft.workload import draw_requests
from tests.sim.raft.world import World
from tests.support.seed import tiered


def quiet(seed: int, voters: int, **changed: object) -> Options:
    """Return the options for a cluster without faults, with the given overrides."""
    plain = {"voters": voters, "learners": 0, "fault_rates": {}, "message_faults": {}, "clock_error": 0.0}
    return replace(draw(seed, 30), **{**plain, "pre_vote": True, "check_quorum": True, **changed})


@pytest.mark.parametrize("seed", tiered([1, 2, 3, 4]))
def test_partial_partition_causes_no_elections(seed: int) -> None:
    """Scenario S-04: two nodes cannot reach each other, but all others reach both. No new term may begin."""
    options = quiet(seed, 5)
    world = World(options)
    world.schedule(draw_requests(options))
    world.clock.run(5 * options.election_timeout)
    leaders = [process for process in world.processes.values() if process.raw and process.raw.role is Role.LEADER]
    assert leaders
    other = next(process.node_id for process in world.processes.values() if process is not leaders[0])
    link = (leaders[0].node_id, other)
    world.network.cut([link, link[::-1]])
    terms = max([process.raw.term for process in world.processes.values() if process.raw])
    commits = world.checker.commit_index
    world.clock.run(world.clock.now + 30 * options.election_timeout)
    grown = max([process.raw.term for process in world.processes.values() if process.raw]) - terms
    assert grown == 0, f"{grown} elections"
    assert world.checker.commit_index > commits


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered([1, 2, 3], in_ci=2))
def test_removals_during_partitions_and_kills_cause_no_violation(seed: int) -> None:
    """Scenario S-32: members and leaders are removed while others are partitioned and killed."""
    rates = {"member": 1.0, "partition": 0.3, "crash": 0.3, "power_cut": 0.1}
    options = quiet(seed, 3 + 2 * (seed % 2), fault_rates=rates, joiners=4, zombies=seed == 1)
    outcome = run(Plan(options, draw_faults(options), draw_requests(options)))
    assert outcome.ok, outcome.violation
    assert outcome.marks["joint"], "nothing was changed"


def test_exhaustive_search_reports_the_steps_that_lead_to_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    bounds = Bounds(deliveries=4, timeouts=1, heartbeats=0, proposals=0, crashes=0)
    report = Search(bounds, pre_vote=False).run()
    assert report.elections > 0
    assert report.commits == 1
    monkeypatch.setattr("tests.sim.raft.exhaustive._MAJORITY", 3)
    with pytest.raises(Violation, match=r"(?s)is committed, only \[.*\n    n1 timeout\n"):
        Search(bounds, pre_vote=False).run()


@pytest.mark.slow
def test_exhaustive_search_finds_no_violation() -> None:
    """The search tries every order of a few message deliveries among three nodes, over two terms."""
    report = Search(Bounds(7, 2, 0, 0, 1), pre_vote=False).run()
    assert report.states > 50_000

"""Tests thrifty replication: only the fastest majority is sent entries at once, and the other followers after
a timer.
"""

import pytest

from raft.thrifty_replication import RACE_TICKS, ThriftyReplication
from tests.raft.notifier_world import World
from tests.raft.paper.bench import ack, beat, leader


class Leader:
    """A leader (node 1) whose followers have acknowledged its first entry."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3) -> None:
        self.world = World()
        monkeypatch.setattr("raft.thrifty_replication.get_running_loop", lambda: self.world)
        self.bench = leader(voters=tuple(range(1, size + 1)))
        self.bench.step(*[ack(one, 1, 1) for one in range(2, size + 1)])
        self.bench.work()
        self.thrift = ThriftyReplication(0.005, lambda: None)

    def sent(self, *proposals: bytes, tick: int = 1) -> dict[int, int]:
        """Propose, run one turn, and return how many entries each follower that gets a message is sent."""
        self.bench.raw.propose(list(proposals))
        self.thrift.turn(self.bench.raw, tick)
        return {one.to: len(getattr(one, "entries", ())) for one in self.bench.work()}


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Leader:
    return Leader(monkeypatch)


@pytest.mark.parametrize(("size", "needed"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2)])
def test_entries_are_sent_at_once_to_just_enough_followers_for_a_majority(
    monkeypatch: pytest.MonkeyPatch, size: int, needed: int
) -> None:
    node = Leader(monkeypatch, size)
    told = node.sent(b"x")
    node.bench.step(*[ack(one, 1, 2) for one in told])
    assert (len(told), node.bench.raw.commit_index) == (needed, 2)


def test_deferred_follower_gets_all_entries_in_one_message(node: Leader) -> None:
    for index in (2, 3, 4):
        assert node.sent(b"x") == {3: 1}
        node.bench.step(ack(3, 1, index))
    node.world.pass_time()
    assert node.sent() == {2: 3, 3: 0}
    assert node.world.timer is None


@pytest.mark.parametrize(("round_trip", "delay"), [(0.002, 0.005), (0.030, 0.015)])
def test_delay_is_at_least_half_the_round_trip(node: Leader, round_trip: float, delay: float) -> None:
    node.bench.raw.propose([b"x"])
    node.thrift.turn(node.bench.raw, 1, round_trip)
    assert node.world.seconds == delay


def test_leader_switches_to_another_follower_if_the_preferred_one_does_not_respond(node: Leader) -> None:
    assert node.sent(b"x") == {3: 1}
    node.world.pass_time()
    assert node.sent() == {2: 1}
    node.bench.step(ack(2, 1, 2))
    assert node.sent(b"y") == {2: 1}


def test_leader_prefers_the_near_follower_while_several_entries_are_in_flight(node: Leader) -> None:
    near = 2
    far = 3
    assert [node.sent(b"x") for _ in range(3)] == [{far: 1}] * 3
    node.world.pass_time()
    assert node.sent() == {near: 3}
    for index in range(4, 9):
        node.bench.step(ack(near, 1, index), ack(far, 1, max(index - 4, 1)))
        assert node.sent(b"y")[near] == 1
        assert node.bench.raw.raft.deferred == [far]
        node.world.pass_time()
        node.sent()


def test_read_rounds_switch_to_another_follower_if_the_preferred_one_does_not_respond(node: Leader) -> None:
    context = node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.world.pass_time()
    assert node.sent() == {2: 0}
    node.bench.step(beat(2, 1, 1))
    node.bench.raw.read_index()
    assert node.sent() == {2: 0}
    assert node.bench.reads == {context: 1}


def test_follower_is_not_deferred_if_it_has_clients_or_a_heartbeat_or_speed_check_is_due(node: Leader) -> None:
    node.thrift.asked(2, 1)
    assert node.sent(b"x") == {2: 1, 3: 1}
    assert node.sent(b"x", tick=3) == {3: 1}
    node.bench.tick(1)
    assert node.sent(tick=4) == {2: 1, 3: 0}
    assert node.sent(b"x", tick=RACE_TICKS) == {2: 1, 3: 1}


def test_deferred_follower_is_sent_a_read_round_only_after_the_full_delay(node: Leader) -> None:
    node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.bench.step(beat(3, 1, 1))
    node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.world.pass_time()
    assert node.sent() == {}
    node.world.pass_time()
    assert node.sent() == {2: 0}

"""Only the quickest majority is told at once, and nobody is left waiting for longer than the timer."""

import pytest

from raft.thrifty_replication import RACE_TICKS, ThriftyReplication
from tests.raft.paper.bench import ack, beat, leader
from tests.raft.test_commit_notifier import World


class Leader:
    """Node 1, whose followers have its first entry."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3) -> None:
        self.world = World()
        monkeypatch.setattr("raft.thrifty_replication.get_running_loop", lambda: self.world)
        self.bench = leader(voters=tuple(range(1, size + 1)))
        self.bench.step(*[ack(one, 1, 1) for one in range(2, size + 1)])
        self.bench.work()
        self.thrift = ThriftyReplication(0.005, lambda: None)

    def sent(self, *proposals: bytes, tick: int = 1) -> dict[int, int]:
        """Who gets a message in the next turn, with how many entries."""
        self.bench.raw.propose(list(proposals))
        self.thrift.turn(self.bench.raw, tick)
        return {one.to: len(getattr(one, "entries", ())) for one in self.bench.work()}


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Leader:
    return Leader(monkeypatch)


@pytest.mark.parametrize(("size", "needed"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2)])
def test_those_who_are_told_make_a_majority(monkeypatch: pytest.MonkeyPatch, size: int, needed: int) -> None:
    node = Leader(monkeypatch, size)
    told = node.sent(b"x")
    node.bench.step(*[ack(one, 1, 2) for one in told])
    assert (len(told), node.bench.raw.commit_index) == (needed, 2)


def test_the_other_one_gets_all_in_one_message(node: Leader) -> None:
    for index in (2, 3, 4):
        assert node.sent(b"x") == {3: 1}
        node.bench.step(ack(3, 1, index))
    node.world.pass_time()
    assert node.sent() == {2: 3, 3: 0}
    assert node.world.timer is None


def test_a_silent_follower_is_waited_for_once(node: Leader) -> None:
    assert node.sent(b"x") == {3: 1}
    node.world.pass_time()
    assert node.sent() == {2: 1}
    node.bench.step(ack(2, 1, 2))
    assert node.sent(b"y") == {2: 1}


def test_reads_do_the_same(node: Leader) -> None:
    context = node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.world.pass_time()
    assert node.sent() == {2: 0}
    node.bench.step(beat(2, 1, 1))
    node.bench.raw.read_index()
    assert node.sent() == {2: 0}
    assert node.bench.reads == {context: 1}


def test_clients_of_a_follower_heartbeats_and_races_do_not_wait(node: Leader) -> None:
    node.thrift.asked(2, 1)
    assert node.sent(b"x") == {2: 1, 3: 1}
    assert node.sent(b"x", tick=3) == {3: 1}
    node.bench.tick(1)
    assert node.sent(tick=4) == {2: 1, 3: 0}
    assert node.sent(b"x", tick=RACE_TICKS) == {2: 1, 3: 1}


def test_the_other_one_hears_only_of_a_read_round_that_has_waited(node: Leader) -> None:
    node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.bench.step(beat(3, 1, 1))
    node.bench.raw.read_index()
    assert node.sent() == {3: 0}
    node.world.pass_time()
    assert node.sent() == {}
    node.world.pass_time()
    assert node.sent() == {2: 0}

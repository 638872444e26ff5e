"""Tests lease reads (Raft thesis 6.4.1), and fast failover, which starts an election before the timeout."""

import pytest

from raft.config import Config
from raft.errors import ConfigError
from raft.messages import (
    Heartbeat,
    HeartbeatResponse,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raft.types import ConfigurationChange, Role
from tests.raft.paper.bench import Bench, ack, beat, vote


def lease_leader(voters: tuple[int, ...] = (1, 2, 3), **more: int) -> Bench:
    """Return a leader of term 1 with lease reads enabled and its no-op committed. It has no lease yet."""
    bench = Bench(voters=voters, lease_reads=True, **more)
    bench.tick(10)  # after a start, a node waits out any lease that it may have granted
    bench.campaign()
    bench.work()
    others = [voter for voter in voters if voter != 1]
    bench.step(*[RequestVoteResponse(1, voter, 1, True, pre_vote=True) for voter in others])
    bench.work()
    bench.step(*[vote(voter, 1) for voter in others])
    bench.work()
    bench.step(*[ack(voter, 1, 1) for voter in others])
    bench.work()
    assert bench.raw.role is Role.LEADER
    return bench


def renewed(bench: Bench) -> Bench:
    """Renew the leader's lease: send a heartbeat and deliver node 2's response."""
    bench.tick(1)
    bench.work()
    bench.step(beat(2, 1, bench.r.read_round))
    return bench


def read(bench: Bench) -> bool:
    """Request a read, and return whether the leader confirmed it without sending heartbeats."""
    bench.work()
    bench.reads.clear()
    bench.raw.read_index()
    asked = [m for m in bench.work() if isinstance(m, Heartbeat)]
    assert bool(asked) != bool(bench.reads)
    return bool(bench.reads)


def test_leader_with_a_lease_serves_reads_without_a_heartbeat_round() -> None:
    """Thesis 6.4.1: once a majority has acknowledged its heartbeats, a leader may serve reads without communication."""
    bench = lease_leader()
    assert not read(bench)
    renewed(bench)
    assert bench.raw.status().lease
    assert read(bench)
    bench.step(ReadIndex(1, 3, 1, 77))
    assert [(m.to, m.context, m.index) for m in bench.sent_of(ReadIndexResponse)] == [(3, 77, 1)]


def test_leases_are_off_by_default() -> None:
    """Scenario S-40: lease reads rely on bounded clock drift, so they must be enabled explicitly."""
    assert Config(node_id=1).lease_reads is False


@pytest.mark.parametrize("setting", ["check_quorum", "pre_vote"])
def test_lease_reads_require_check_quorum_and_pre_vote(setting: str) -> None:
    """Thesis 6.4.1, 6.2: a lease is unsafe if followers vote while they still hear a leader."""
    with pytest.raises(ConfigError):
        Config(node_id=1, lease_reads=True, **{setting: False})  # type: ignore[arg-type]
    with pytest.raises(ConfigError):
        Config(node_id=1, lease_reads=True, lease_read_drift=1.0)


def test_lease_expires_before_the_election_timeout() -> None:
    """Thesis 6.4.1: a lease lasts for the election timeout less the clock drift, from when the heartbeats were sent.

    That is (10 - 1) * (1 - 0.1) = 8.1 ticks. One tick is already in progress, so the lease survives 7 whole ticks.
    """
    bench = renewed(lease_leader())
    bench.tick(7)
    assert read(bench)
    bench.tick(1)
    assert not read(bench)


def test_lease_is_measured_from_when_the_heartbeat_was_sent() -> None:
    """Thesis 6.4.1: a delayed response must not extend the lease."""
    bench = lease_leader()
    bench.tick(1)
    bench.work()
    number = bench.r.read_round
    bench.tick(7)
    bench.step(beat(2, 1, number))
    assert bench.raw.status().lease
    bench.tick(1)
    assert not bench.raw.status().lease


def test_stall_counts_against_the_lease() -> None:
    """Scenarios S-39, S-40: the driver reports a stall as one tick, together with the number of ticks that really
    passed.
    """
    bench = renewed(lease_leader())
    bench.raw.tick(8)
    assert not read(bench)


def test_a_larger_drift_makes_the_lease_shorter() -> None:
    """Thesis 6.4.1: the lease is shortened by the bound on clock drift."""
    bench = renewed(lease_leader(lease_read_drift=0.5))  # type: ignore[arg-type]
    bench.tick(3)  # the lease lasts (10 - 1) * 0.5 - 1 = 3.5 ticks
    assert bench.raw.status().lease
    bench.tick(1)
    assert not bench.raw.status().lease


def test_a_lease_needs_a_majority() -> None:
    """Thesis 6.4.1: a majority of the voters must respond. Learners never count (4.2.1)."""
    bench = lease_leader((1, 2, 3, 4, 5))
    renewed(bench)
    assert not bench.raw.status().lease
    bench.step(beat(3, 1, bench.r.read_round))
    assert bench.raw.status().lease


def test_leadership_transfer_disables_the_lease_even_if_it_is_aborted() -> None:
    """Scenario S-40: after TimeoutNow the target may campaign at any time, and voters will grant it their votes."""
    bench = renewed(lease_leader())
    bench.raw.transfer_leadership(2)
    assert len(bench.sent_of(TimeoutNow)) == 1
    assert not bench.raw.status().lease
    for _ in range(10):
        renewed(bench)
    assert bench.r.transfer_target == 0
    assert not read(renewed(bench))


def test_a_deposed_leader_has_no_lease() -> None:
    """Thesis 6.4.1: a leader loses its lease when it sees a higher term."""
    bench = renewed(lease_leader())
    bench.step(HeartbeatResponse(1, 3, 2))
    status = bench.raw.status()
    assert (status.lease, status.role) == (False, Role.FOLLOWER)


def test_lease_is_lost_when_added_voters_change_the_quorum() -> None:
    """Thesis 4.3, 6.4.1: a lease needs a quorum of the current configuration."""
    bench = renewed(lease_leader((1, 2)))
    assert bench.raw.status().lease
    bench.raw.propose_configuration(ConfigurationChange(voters=(3, 4, 5)))
    assert not bench.raw.status().lease


def lease_follower() -> Bench:
    """Return a follower with lease reads that has just received a heartbeat from leader 2 in term 1."""
    bench = Bench("1@1", term=1, lease_reads=True)
    bench.tick(20)
    bench.work()
    bench.step(Heartbeat(1, 2, 1, 1))
    bench.work()
    return bench


@pytest.mark.parametrize("pre_vote", [True, False])
def test_follower_votes_for_no_other_node_during_the_leaders_lease(pre_vote: bool) -> None:
    """Thesis 6.4.1, 6.2: the follower refuses for an election timeout, even if it learns of a newer term meanwhile."""
    for newer in (False, True):
        bench = lease_follower()
        if newer:
            bench.step(RequestVoteResponse(1, 2, 3, False))
        bench.work()
        bench.tick(9)
        bench.work()
        bench.step(RequestVote(1, 3, 3, 5, 1, pre_vote))
        assert bench.work() == []
        bench.tick(1)
        bench.work()
        bench.step(RequestVote(1, 3, 4, 5, 1, pre_vote))
        assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_restarted_follower_neither_votes_nor_campaigns_for_an_election_timeout() -> None:
    """Scenario S-40: the time of the last heartbeat is not persisted, so a restarted node must assume that a lease is
    active.
    """
    bench = lease_follower()
    bench.restart()
    bench.step(RequestVote(1, 3, 2, 5, 1))
    for _ in range(30):
        bench.raw.tick(0)  # ticks in which no real time passes
    assert bench.work() == []
    bench.tick(10)
    bench.step(RequestVote(1, 3, 2, 5, 1))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_lease_does_not_block_votes_for_the_leader_or_its_transfer_target() -> None:
    """Thesis 3.10, S-05: a lease protects the leader from rivals, not from elections that it starts itself."""
    for request in (RequestVote(1, 2, 2, 5, 1), RequestVote(1, 3, 2, 5, 1, transfer=True)):
        bench = lease_follower()
        bench.step(request)
        assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


# Fast failover when the leader is unreachable


def follower(**config: bool | int) -> Bench:
    bench = Bench("1@1", term=1, **config)
    bench.step(Heartbeat(1, 2, 1, 1))
    bench.work()
    return bench


def test_follower_starts_a_pre_vote_soon_after_the_leader_becomes_unreachable() -> None:
    """A short random delay replaces the election timeout. The pre-vote makes a false alarm harmless (9.6)."""
    delays = set()
    for others_before in range(20):
        bench = follower(heartbeat_ticks=2)
        for _ in range(others_before):
            bench.r.rng.below(2)
        bench.raw.leader_unreachable()
        delay = 0
        while not bench.work():
            bench.tick(1)
            delay += 1
        assert bench.raw.role is Role.PRE_CANDIDATE
        delays.add(delay)
    assert delays == {1, 2, 3, 4}


def test_follower_grants_a_pre_vote_once_it_finds_the_leader_unreachable_too() -> None:
    """Thesis 6.2: other followers must agree, and they do if their connections to the leader were refused as well."""
    bench = follower()
    bench.step(RequestVote(1, 3, 2, 5, 1, pre_vote=True))
    assert bench.sent_of(RequestVoteResponse) == []
    bench.raw.leader_unreachable()
    bench.step(RequestVote(1, 3, 2, 5, 1, pre_vote=True))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_message_from_the_leader_cancels_fast_failover() -> None:
    """A refused connection only suggests that the leader is down. A message from it proves that it is up."""
    bench = follower()
    bench.raw.leader_unreachable()
    bench.step(Heartbeat(1, 2, 1, 1), RequestVote(1, 3, 2, 5, 1, pre_vote=True))
    bench.tick(9)
    assert bench.sent_of(RequestVoteResponse) == []
    assert bench.raw.role is Role.FOLLOWER


def ticks_of_pre_votes(bench: Bench, ticks: int) -> list[int]:
    """Let time pass without any response, and return the ticks at which the node has started a pre-vote."""
    found = []
    for tick in range(1, ticks + 1):
        bench.tick(1)
        found += [tick] * any(m.pre_vote for m in bench.sent_of(RequestVote))
    return found


def failing_over(role: Role = Role.PRE_CANDIDATE) -> Bench:
    """A node in a fast failover whose pre-vote for term 2, or whose election in that term, has just begun."""
    bench = follower(election_ticks=100)
    bench.raw.leader_unreachable()
    while not ticks_of_pre_votes(bench, 1):
        pass
    if role is Role.CANDIDATE:
        bench.step(RequestVoteResponse(1, 3, 2, True, True))
    bench.work()
    assert bench.raw.role is role
    return bench


def test_fast_failover_repeats_the_pre_vote_for_one_election_timeout_and_changes_no_term() -> None:
    bench = failing_over()
    ticks = ticks_of_pre_votes(bench, 190)
    assert len(ticks) > 30
    assert ticks[-1] <= 102
    assert (bench.r.term, bench.r.vote) == (1, 0)


@pytest.mark.parametrize(
    ("message", "retries"),
    [
        pytest.param(RequestVoteResponse(1, 3, 2, False, False), True, id="its request is refused"),
        pytest.param(RequestVote(1, 3, 2, 1, 1), True, id="a rival campaigns in the same term"),
        pytest.param(RequestVote(1, 3, 3, 0, 0), True, id="a later candidate lacks entries"),
        pytest.param(RequestVote(1, 3, 2, 1, 1, pre_vote=True), False, id="the votes are merely slow"),
        pytest.param(RequestVote(1, 3, 3, 1, 1), False, id="it votes for a later candidate"),
        pytest.param(Heartbeat(1, 3, 2, 1), False, id="another candidate has won"),
    ],
)
def test_candidate_in_a_fast_failover_tries_again_only_after_a_refusal(message: Message, retries: bool) -> None:
    bench = failing_over(Role.CANDIDATE)
    bench.step(message)
    assert bool(ticks_of_pre_votes(bench, 3)) == retries


@pytest.mark.parametrize(("last_index", "role"), [(2, Role.FOLLOWER), (1, Role.PRE_CANDIDATE)])
def test_pre_candidate_in_a_fast_failover_gives_way_to_a_longer_log_but_not_to_a_higher_id(
    last_index: int, role: Role
) -> None:
    bench = failing_over()
    bench.step(RequestVote(1, 3, 2, last_index, 1, pre_vote=True))
    assert bench.raw.role is role
    assert ticks_of_pre_votes(bench, 3), "the rival may fail"


def test_message_from_the_leader_ends_the_retries_of_a_false_alarm() -> None:
    bench = failing_over()
    bench.step(Heartbeat(1, 2, 1, 1), RequestVote(1, 3, 1, 0, 0))
    assert ticks_of_pre_votes(bench, 99) == []


def test_fast_failover_needs_pre_vote_and_check_quorum_and_no_lease_reads() -> None:
    """Without the first two a false alarm would depose the leader. Lease reads rely on the full election timeout."""
    nobody = Bench(term=1)
    plain = follower(pre_vote=False)
    lease = lease_follower()
    for bench in (nobody, plain, follower(check_quorum=False), lease):
        bench.raw.leader_unreachable()
        bench.tick(3)
        assert (bench.work(), bench.raw.role) == ([], Role.FOLLOWER)
    leading = lease_leader()
    leading.raw.leader_unreachable()
    assert leading.raw.role is Role.LEADER

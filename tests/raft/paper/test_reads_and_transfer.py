"""Tests the rules of linearizable reads (Raft thesis 6.4) and of leadership transfer (3.10)."""

import pytest

from raft.errors import NotLeader
from raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raft.types import Role
from tests.raft.paper.bench import Bench, ack, beat, leader, positions


def ready_leader(voters: tuple[int, ...] = (1, 2, 3)) -> Bench:
    """A leader of term 1 whose no-op is committed and known to all."""
    bench = leader(voters=voters)
    bench.step(*[ack(voter, 1, 1) for voter in voters if voter != 1])
    bench.work()
    return bench


def test_a_read_waits_for_a_majority_of_heartbeats() -> None:
    """Thesis 6.4: the leader exchanges heartbeats with a majority before it answers reads."""
    bench = ready_leader((1, 2, 3, 4, 5))
    context = bench.raw.read_index()
    assert {m.read_round for m in bench.sent_of(Heartbeat)} == {1}
    bench.step(beat(2, 1, 1))
    bench.work()
    assert bench.reads == {}
    bench.step(beat(3, 1, 1))
    bench.work()
    assert bench.reads == {context: 1}


def test_reads_between_two_readys_share_a_heartbeat_round() -> None:
    """Thesis 6.4: one round of heartbeats amortises any number of reads."""
    bench = ready_leader((1, 2, 3, 4, 5))
    assert bench.raw.read_index() == bench.raw.read_index()
    bench.step(ReadIndex(1, 2, 1, 77))
    assert len(bench.sent_of(Heartbeat)) == 4
    bench.step(beat(3, 1, 1), beat(4, 1, 1))
    assert [(m.to, m.context, m.index) for m in bench.sent_of(ReadIndexResponse)] == [(2, 77, 1)]
    assert len(bench.reads) == 1


def test_response_to_an_earlier_heartbeat_does_not_confirm_a_read() -> None:
    """Thesis 6.4, S-38: only responses to messages sent after the read arrived prove that the leader is still
    current.
    """
    bench = ready_leader()
    first = bench.raw.read_index()
    bench.work()
    second = bench.raw.read_index()
    bench.step(beat(2, 1, 1))
    bench.work()
    assert list(bench.reads) == [first]
    bench.step(beat(2, 1, 2))
    bench.work()
    assert list(bench.reads) == [first, second]


def test_response_to_a_later_round_confirms_earlier_reads_too() -> None:
    """Thesis 6.4: a heartbeat confirms every read that arrived before it was sent."""
    bench = ready_leader()
    first = bench.raw.read_index()
    bench.work()
    second = bench.raw.read_index()
    bench.work()
    bench.step(beat(2, 1, 2))
    bench.work()
    assert list(bench.reads) == [first, second]


def test_append_response_confirms_a_read_even_if_it_is_a_rejection() -> None:
    """Thesis 6.4: any response in the leader's term shows that the follower knows no newer term."""
    bench = ready_leader()
    bench.raw.propose([b"x"])
    bench.raw.read_index()
    assert {m.read_round for m in bench.sent_of(AppendEntries)} == {1}
    bench.step(AppendEntriesResponse(1, 2, 1, 1, True, 1, 1, read_round=1))
    bench.work()
    assert len(bench.reads) == 1


def test_follower_echoes_the_read_round_in_every_response() -> None:
    """Thesis 6.4: the round number tells the leader which reads a response confirms."""
    bench = Bench("1@1", term=1)
    bench.step(
        Heartbeat(1, 2, 1, 0, 5),
        AppendEntries(1, 2, 1, 1, 1, positions("2@1"), 0, 6),
        AppendEntries(1, 2, 1, 9, 1, [], 0, 7),
    )
    answers = bench.work()
    assert [m.read_round for m in answers if isinstance(m, (HeartbeatResponse, AppendEntriesResponse))] == [5, 6, 7]


def test_new_leader_serves_no_read_before_its_no_op_commits() -> None:
    """Thesis 6.4, S-37: until then, the new leader's commit index may lag behind the entries that are committed."""
    bench = leader("1@1 2@1", term=2)
    context = bench.raw.read_index()
    bench.work()
    bench.step(beat(2, 2), beat(3, 2))
    bench.work()
    assert bench.reads == {}
    bench.step(ack(2, 2, 3))
    bench.work()
    bench.step(beat(2, 2, 1))
    bench.work()
    assert bench.reads == {context: 3}


def test_read_index_is_the_commit_index_when_the_round_began() -> None:
    """Thesis 6.4: the leader saves its current commit index as readIndex."""
    bench = ready_leader()
    context = bench.raw.read_index()
    bench.work()
    bench.raw.propose([b"x"])
    bench.work()
    bench.step(ack(2, 1, 2, read_round=1))
    bench.work()
    assert (bench.reads, bench.raw.commit_index) == ({context: 1}, 2)


def test_deposed_leader_drops_its_pending_reads() -> None:
    """Thesis 6.4: a leader may have been superseded without knowing it."""
    bench = ready_leader()
    bench.raw.read_index()
    bench.work()
    bench.step(HeartbeatResponse(1, 2, 2, 1), beat(3, 1, 1))
    bench.work()
    assert (bench.reads, bench.raw.status().read_pending) == ({}, 0)


def test_responses_from_an_earlier_term_do_not_confirm_a_read() -> None:
    """Scenario S-38: round numbers restart in each term, so a response counts only in its own term."""
    bench = leader("1@1", term=2)
    bench.step(ack(2, 2, 2))
    bench.work()
    bench.raw.read_index()
    bench.work()
    bench.step(beat(2, 1, 1), beat(3, 1, 1))
    bench.work()
    assert bench.reads == {}


def test_single_voter_confirms_a_read_immediately() -> None:
    """Thesis 6.4: a single voter is its own majority."""
    bench = leader(voters=(1,))
    context = bench.raw.read_index()
    bench.work()
    assert bench.reads == {context: 1}


def test_learner_responses_do_not_confirm_a_read() -> None:
    """Thesis 4.2.1: learners are not part of any majority."""
    bench = Bench(voters=(1, 2), learners=(3,), pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(RequestVoteResponse(1, 2, 1, True))
    bench.work()
    bench.step(ack(2, 1, 1))
    bench.work()
    bench.raw.read_index()
    bench.work()
    bench.step(beat(3, 1, 1))
    bench.work()
    assert bench.reads == {}


def test_follower_requests_the_read_index_from_its_leader() -> None:
    """Thesis 6.4: a follower can serve reads after it has obtained the read index from the leader."""
    bench = Bench("1@1", term=1)
    assert bench.raw.read_index() is None
    bench.step(Heartbeat(1, 2, 1, 1))
    bench.work()
    context = bench.raw.read_index()
    assert context is not None
    assert [(m.to, m.context) for m in bench.sent_of(ReadIndex)] == [(2, context)]
    bench.step(ReadIndexResponse(1, 2, 1, context, 1))
    bench.work()
    assert bench.reads == {context: 1}


def test_read_contexts_are_never_reused() -> None:
    """Scenario S-38: a restarted process does not reuse the contexts of its predecessor either."""
    bench = Bench("1@1", term=1)
    seen = set()
    for _ in range(3):
        bench.step(Heartbeat(1, 2, 1, 1))
        for _ in range(3):
            seen.add(bench.raw.read_index())
            bench.work()
        bench.restart()
    assert len(seen) == 9


def test_read_index_response_from_before_a_restart_confirms_no_read() -> None:
    """Scenario S-38: a response confirms all reads with lower contexts.

    Contexts start at a random number, so one from before a restart may be higher than the current ones.
    """
    bench = Bench("1@1 2@1", term=1)
    for _ in range(4):
        bench.step(Heartbeat(1, 2, 1, 1))
        context = bench.raw.read_index()
        assert context is not None
        for never_asked in (context - 1, context + 1, 2**63):
            bench.step(ReadIndexResponse(1, 2, 1, never_asked, 1))
        bench.work()
        assert bench.reads == {}
        bench.restart()


@pytest.mark.parametrize(
    ("voters", "learners", "is_answered"),
    [
        ((1, 2), (), True),
        ((1, 2, 3), (), True),
        ((1, 2, 3, 4), (), False),
        ((1, 3, 4), (2,), False),
        ((1,), (2,), True),
    ],
)
def test_follower_read_needs_no_heartbeat_round_if_follower_and_leader_are_a_quorum(
    voters: tuple[int, ...], learners: tuple[int, ...], is_answered: bool
) -> None:
    bench = leader(voters=voters, learners=learners)
    bench.step(*[ack(one, 1, 1) for one in (*voters[1:], *learners)])
    bench.work()
    bench.step(ReadIndex(1, 2, 1, 77))
    assert [(m.to, m.context, m.index) for m in bench.sent_of(ReadIndexResponse)] == [(2, 77, 1)] * is_answered


def test_read_of_a_follower_waits_for_the_first_commit_of_the_term() -> None:
    """Scenario S-37: until then, the leader's commit index may be out of date."""
    bench = leader()
    bench.step(ReadIndex(1, 2, 1, 77))
    assert bench.sent_of(ReadIndexResponse) == []


def test_non_leader_drops_read_index_requests() -> None:
    """Scenario S-41: the requesting node retries."""
    bench = Bench(term=1)
    bench.step(ReadIndex(1, 2, 1, 5))
    assert bench.work() == []


def test_pending_reads_are_bounded() -> None:
    """Scenario S-41: reads that are never confirmed must not use unbounded memory."""
    bench = ready_leader((1, 2, 3, 4, 5))
    for context in range(10_000):
        bench.step(ReadIndex(1, 2, 1, context))
    assert bench.raw.status().read_pending <= 4096
    for _ in range(3000):
        bench.raw.read_index()
        bench.work()
    assert bench.raw.status().read_pending <= 1024


def test_transfer_to_an_up_to_date_follower_sends_timeout_now() -> None:
    """Thesis 3.10: the leader sends TimeoutNow when the target's log matches its own."""
    bench = ready_leader()
    bench.raw.transfer_leadership(3)
    assert [m.to for m in bench.sent_of(TimeoutNow)] == [3]


def test_transfer_first_brings_the_target_up_to_date() -> None:
    """Thesis 3.10: the leader updates the target's log using the normal replication mechanism."""
    bench = ready_leader()
    bench.raw.propose([b"x"])
    bench.raw.transfer_leadership(3)
    assert bench.sent_of(TimeoutNow) == []
    bench.step(ack(2, 1, 2))
    assert bench.sent_of(TimeoutNow) == []
    bench.step(ack(3, 1, 2))
    assert [m.to for m in bench.sent_of(TimeoutNow)] == [3]


def test_leader_refuses_proposals_during_a_transfer() -> None:
    """Thesis 3.10: the prior leader stops accepting new client requests."""
    bench = ready_leader()
    bench.raw.transfer_leadership(3)
    with pytest.raises(NotLeader):
        bench.raw.propose([b"x"])


def test_transfer_is_given_up_after_an_election_timeout() -> None:
    """Thesis 3.10: if a transfer does not complete within about an election timeout, the leader accepts proposals
    again.
    """
    bench = ready_leader()
    bench.raw.transfer_leadership(3)
    for _ in range(10):
        bench.step(beat(2, 1))
        bench.tick(1)
    bench.raw.propose([b"x"])
    assert bench.r.log.last_index == 2


@pytest.mark.parametrize("target", [1, 9])
def test_transfer_to_the_leader_itself_or_a_non_member_does_nothing(target: int) -> None:
    """Thesis 3.10: the target must be another member."""
    bench = ready_leader()
    bench.raw.transfer_leadership(target)
    bench.raw.propose([b"x"])
    assert bench.sent_of(TimeoutNow) == []


def test_transfer_without_a_target_picks_the_most_up_to_date_follower() -> None:
    """Thesis 3.10: that follower has the fewest entries to catch up on."""
    bench = ready_leader()
    bench.raw.propose([b"x"])
    bench.work()
    bench.step(ack(3, 1, 2))
    bench.raw.transfer_leadership(0)
    assert [m.to for m in bench.sent_of(TimeoutNow)] == [3]


def test_timeout_now_starts_an_election_immediately_without_a_pre_vote() -> None:
    """Thesis 3.10, 6.2: the vote requests are marked as a transfer, so that voters who hear the leader still
    respond.
    """
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0), TimeoutNow(1, 2, 1))
    asked = bench.sent_of(RequestVote)
    assert {(m.to, m.term, m.pre_vote, m.transfer) for m in asked} == {(2, 2, False, True), (3, 2, False, True)}


def test_timeout_now_from_a_non_leader_is_ignored() -> None:
    """Thesis 3.10: only the current leader can start a transfer."""
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0), TimeoutNow(1, 3, 1))
    assert bench.raw.role is Role.FOLLOWER


def test_followers_and_the_leader_vote_for_a_transfer_target() -> None:
    """Thesis 3.10, 6.2: the rule against voting while a leader is heard does not apply to a transfer."""
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0), RequestVote(1, 3, 2, 0, 0, transfer=True))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]
    bench = ready_leader()
    bench.step(RequestVote(1, 3, 2, 1, 1, transfer=True))
    assert bench.raw.role is Role.FOLLOWER
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]

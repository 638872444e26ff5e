"""Tests the election rules. The numbers in the docstrings are sections of the Raft thesis (3.3, 3.4, 3.6.1,
6.2, 9.6).
"""

import pytest

from raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, RequestVote, RequestVoteResponse, TimeoutNow
from raft.types import NO_NODE, Role
from tests.raft.paper.bench import Bench, ack, beat, leader, vote


def test_nodes_start_as_followers() -> None:
    """Thesis 3.4: when servers start up, they begin as followers."""
    assert Bench("1@1", term=4).raw.role is Role.FOLLOWER


def test_follower_campaigns_when_it_hears_nothing_for_an_election_timeout() -> None:
    """Thesis 3.4: after an election timeout, a follower increments its term, votes for itself and requests votes."""
    bench = Bench("1@1 2@2", term=2, pre_vote=False)
    bench.tick(20)
    asked = bench.sent_of(RequestVote)
    assert (bench.raw.role, bench.raw.term, bench.r.vote) == (Role.CANDIDATE, 3, 1)
    assert [(m.to, m.term, m.last_index, m.last_term, m.pre_vote) for m in asked] == [
        (2, 3, 2, 2, False),
        (3, 3, 2, 2, False),
    ]


def test_heartbeats_keep_a_follower_from_campaigning() -> None:
    """Thesis 3.4: a server remains a follower as long as it receives valid RPCs from a leader."""
    bench = Bench(term=1)
    for _ in range(10):
        bench.step(Heartbeat(1, 2, 1, 0))
        bench.tick(9)
    assert bench.raw.role is Role.FOLLOWER


def test_election_timeout_is_random_between_the_base_value_and_twice_that() -> None:
    """Thesis 3.4: election timeouts are randomised, so that split votes are rare."""
    bench = Bench(term=1)
    seen = set()
    for _ in range(200):
        bench.step(Heartbeat(1, 2, 1, 0))
        seen.add(bench.r.election_timeout)
    assert seen <= set(range(10, 20))
    assert len(seen) == 10


def test_candidate_wins_with_a_majority_of_votes() -> None:
    """Thesis 3.4: a candidate wins with votes from a majority of the servers for the same term."""
    bench = Bench(voters=(1, 2, 3, 4, 5), pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(vote(2, 1))
    assert bench.raw.role is Role.CANDIDATE
    bench.step(vote(3, 1))
    assert bench.raw.role is Role.LEADER


def test_duplicate_votes_from_one_node_count_once() -> None:
    """Thesis 3.4, S-03: duplicate responses from one voter count as one vote."""
    bench = Bench(voters=(1, 2, 3, 4, 5), pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(vote(2, 1), vote(2, 1), vote(2, 1))
    assert bench.raw.role is Role.CANDIDATE


def test_candidate_gives_up_when_a_majority_refuses() -> None:
    """Thesis 3.4: once a majority has refused, the candidate cannot win."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(vote(2, 1, False), vote(3, 1, False))
    assert bench.raw.role is Role.FOLLOWER


def test_split_vote_starts_a_new_election() -> None:
    """Thesis 3.4: with a split vote each candidate times out and starts a new election in a new term."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    bench.work()
    bench.tick(20)
    assert (bench.raw.role, bench.raw.term) == (Role.CANDIDATE, 2)


def test_candidate_follows_a_leader_of_its_term() -> None:
    """Thesis 3.4: a candidate becomes a follower on AppendEntries from a leader whose term is at least its own."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(AppendEntries(1, 2, 1, 0, 0, [], 0))
    assert (bench.raw.role, bench.raw.leader_id) == (Role.FOLLOWER, 2)


def test_candidate_rejects_a_leader_of_an_older_term() -> None:
    """Thesis 3.4: if the term in the RPC is smaller, the candidate rejects it and continues."""
    bench = Bench(term=4, pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(AppendEntries(1, 2, 4, 0, 0, [], 0))
    (answer,) = bench.sent_of(AppendEntriesResponse)
    assert (answer.term, answer.rejected) == (5, True)
    assert bench.raw.role is Role.CANDIDATE


def test_each_server_votes_for_at_most_one_candidate_in_a_term() -> None:
    """Thesis 3.4: the first candidate that requests a vote gets it."""
    bench = Bench(term=1)
    bench.step(RequestVote(1, 2, 2, 0, 0), RequestVote(1, 3, 2, 0, 0))
    assert [(m.to, m.granted) for m in bench.sent_of(RequestVoteResponse)] == [(2, True), (3, False)]


def test_a_repeated_request_gets_the_same_vote() -> None:
    """Thesis 3.4: a candidate repeats its request if the response was lost."""
    bench = Bench(term=1)
    bench.step(RequestVote(1, 2, 2, 0, 0), RequestVote(1, 2, 2, 0, 0))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True, True]


def test_vote_survives_a_restart() -> None:
    """Thesis 3.8, S-01, S-02: currentTerm and votedFor are on stable storage before the response is sent."""
    bench = Bench(term=1)
    bench.step(RequestVote(1, 2, 2, 0, 0))
    ready = bench.begin()
    assert not bench.sent, "the vote left before it was saved"
    bench.save(ready)
    bench.restart()
    bench.step(RequestVote(1, 3, 2, 9, 9))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True, False]
    assert (bench.raw.term, bench.r.vote) == (2, 2)


def test_candidates_own_vote_counts_only_once_it_is_saved() -> None:
    """Thesis 3.8, S-10: a candidate does not become leader until its own vote is on disk, however many votes it has."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    ready = bench.begin()
    bench.step(vote(2, 1), vote(3, 1))
    assert bench.raw.role is Role.CANDIDATE
    bench.save(ready)
    assert bench.raw.role is Role.LEADER


def test_candidates_own_vote_from_an_earlier_term_does_not_count() -> None:
    """Scenario S-10: the save of the vote for an older term completes only after that term has ended."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    ready = bench.begin()
    bench.step(RequestVote(1, 2, 5, 0, 0))
    bench.campaign()
    bench.save(ready)
    assert (bench.raw.role, bench.raw.term, bench.r.votes) == (Role.CANDIDATE, 6, {})


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(2, 3, True), (3, 2, True), (2, 2, True), (1, 2, False), (9, 1, False)],
)
def test_voter_refuses_a_candidate_whose_log_is_older_than_its_own(
    last_index: int, last_term: int, granted: bool
) -> None:
    """Thesis 3.6.1: the log with the later last term is more up to date. If the terms are equal, the longer log is."""
    bench = Bench("1@1 2@2", term=3)
    bench.step(RequestVote(1, 2, 4, last_index, last_term))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [granted]
    assert bench.raw.term == 4


def test_leader_steps_down_when_it_sees_a_higher_term() -> None:
    """Thesis 3.3: a server that sees a larger term updates its own and reverts to follower."""
    bench = leader()
    bench.step(AppendEntriesResponse(1, 2, 9, 0, True))
    assert (bench.raw.role, bench.raw.term, bench.raw.leader_id) == (Role.FOLLOWER, 9, NO_NODE)


def test_a_request_of_an_older_term_is_refused() -> None:
    """Thesis 3.3, S-17: a server rejects a request with a stale term, and responds with its own term."""
    bench = Bench(term=5)
    bench.step(RequestVote(1, 2, 4, 9, 4))
    (answer,) = bench.sent_of(RequestVoteResponse)
    assert (answer.granted, answer.term) == (False, 5)


def test_responses_from_an_older_term_are_ignored() -> None:
    """Thesis 3.3, S-17: a response with a stale term is discarded."""
    bench = Bench(term=4, pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(vote(2, 4), ack(2, 4, 9), beat(2, 4))
    assert (bench.raw.role, bench.r.votes) == (Role.CANDIDATE, {1: True})


def test_leader_appends_a_no_op_at_the_start_of_its_term() -> None:
    """Thesis 6.4: each leader commits a blank no-op entry at the start of its term."""
    bench = leader("1@1", term=2)
    log = bench.r.log
    assert (log.last_index, log.last_term) == (2, 2)
    assert log.entries(2, 2, 1)[0].data == b""


def test_leader_sends_heartbeats_at_each_interval() -> None:
    """Thesis 3.4: leaders send periodic heartbeats to all followers."""
    bench = leader()
    bench.step(ack(2, 1, 1), ack(3, 1, 1))
    bench.work()
    bench.tick(1)
    assert [m.to for m in bench.sent_of(Heartbeat)] == [2, 3]


def test_learners_do_not_campaign() -> None:
    """Thesis 4.2.1, S-11: a non-voting server never starts an election."""
    bench = Bench(voters=(2, 3), learners=(1,))
    bench.tick(100)
    bench.step(Heartbeat(1, 2, 1, 0), TimeoutNow(1, 2, 1))
    assert bench.raw.role is Role.FOLLOWER


def test_votes_of_learners_do_not_count() -> None:
    """Thesis 4.2.1, S-11: a learner is not asked for its vote and is not part of any majority."""
    bench = Bench(voters=(1, 2, 3), learners=(4, 5), pre_vote=False)
    bench.campaign()
    assert {m.to for m in bench.sent_of(RequestVote)} == {2, 3}
    bench.step(vote(4, 1), vote(5, 1))
    assert bench.raw.role is Role.CANDIDATE


def test_a_learner_still_votes_when_asked() -> None:
    """Thesis 4.2.1, S-11: the learner may have been promoted without knowing it yet."""
    bench = Bench(voters=(2, 3), learners=(1,))
    bench.step(RequestVote(1, 2, 1, 0, 0))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_follower_ignores_vote_requests_while_it_hears_a_leader() -> None:
    """Thesis 6.2, 4.2.3: for the minimum election timeout after a leader's message, a server keeps its vote and its
    term.
    """
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0))
    bench.tick(9)
    bench.work()
    bench.step(RequestVote(1, 3, 7, 9, 9))
    assert (bench.work(), bench.raw.term) == ([], 1)
    bench.tick(1)
    bench.step(RequestVote(1, 3, 7, 9, 9))
    assert (bench.r.vote, bench.raw.term) == (3, 7)


def test_follower_grants_a_pre_vote_to_its_current_leader() -> None:
    """Scenario S-05: a leader that has stepped down campaigns again while its followers still consider it the
    leader.
    """
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0), RequestVote(1, 2, 2, 0, 0, pre_vote=True))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_leader_steps_down_without_responses_from_a_quorum() -> None:
    """Thesis 6.2: a leader steps down if an election timeout elapses without a round of heartbeats to a majority."""
    bench = leader()
    bench.step(ack(2, 1, 1))
    bench.tick(10)
    assert bench.raw.role is Role.LEADER
    bench.tick(10)
    assert bench.raw.role is Role.FOLLOWER


def test_node_with_a_higher_term_responds_to_a_stale_heartbeat() -> None:
    """Scenario S-06: the response carries the higher term and makes the leader step down, so the node can rejoin."""
    bench = Bench(term=3)
    bench.step(Heartbeat(1, 2, 2, 0))
    (answer,) = bench.work()
    assert answer.term == 3


def test_pre_vote_changes_neither_term_nor_vote() -> None:
    """Thesis 9.6: a candidate only increments its term if it first learns that it could win."""
    bench = Bench("1@1", term=1)
    bench.campaign()
    asked = bench.sent_of(RequestVote)
    assert (bench.raw.role, bench.raw.term, bench.r.vote) == (Role.PRE_CANDIDATE, 1, NO_NODE)
    assert [(m.to, m.term, m.pre_vote) for m in asked] == [(2, 2, True), (3, 2, True)]
    bench.step(vote(2, 2, pre_vote=True))
    assert (bench.raw.role, bench.raw.term) == (Role.CANDIDATE, 2)


def test_granting_a_pre_vote_changes_neither_term_nor_vote() -> None:
    """Thesis 9.6: two pre-candidates for the same term may both be granted a pre-vote."""
    bench = Bench(term=1)
    bench.step(RequestVote(1, 2, 2, 0, 0, pre_vote=True), RequestVote(1, 3, 2, 0, 0, pre_vote=True))
    assert [(m.term, m.granted) for m in bench.sent_of(RequestVoteResponse)] == [(2, True), (2, True)]
    assert (bench.raw.term, bench.r.vote) == (1, NO_NODE)


def test_pre_vote_is_refused_to_a_shorter_log() -> None:
    """Thesis 9.6: the Pre-Vote is granted if the candidate's log is sufficiently up to date."""
    bench = Bench("1@1", term=1)
    bench.step(RequestVote(1, 2, 2, 0, 0, pre_vote=True))
    assert [(m.term, m.granted) for m in bench.sent_of(RequestVoteResponse)] == [(1, False)]


def test_pre_vote_is_refused_while_a_leader_is_heard() -> None:
    """Thesis 9.6: a pre-vote is granted only if no valid heartbeat has arrived for a baseline election timeout."""
    bench = Bench(term=1)
    bench.step(Heartbeat(1, 2, 1, 0), RequestVote(1, 3, 2, 9, 9, pre_vote=True))
    assert bench.sent_of(RequestVoteResponse) == []


def test_responses_to_an_earlier_pre_vote_are_not_counted() -> None:
    """Scenario S-06: each new pre-vote discards the earlier grants, and only grants for the next term count."""
    bench = Bench(term=1, voters=(1, 2, 3, 4, 5))
    bench.campaign()
    bench.step(vote(2, 2, pre_vote=True))
    bench.campaign()
    bench.step(vote(3, 9, pre_vote=True))
    assert (bench.raw.role, bench.r.votes) == (Role.PRE_CANDIDATE, {1: True})


def test_single_voter_elects_itself() -> None:
    """Thesis 3.4: a single voter is its own majority."""
    bench = Bench(voters=(1,))
    bench.tick(20)
    bench.work()
    assert (bench.raw.role, bench.raw.commit_index) == (Role.LEADER, 1)

"""Tests the rules of membership changes. The numbers in the docstrings are sections of the Raft thesis (4.1 to 4.3)."""

import pytest

from raft.core.membership import changed, decode_configuration, encode_configuration
from raft.errors import ChangeRefused, MalformedMessage, NotLeader
from raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    ReadIndex,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raft.types import Configuration, ConfigurationChange, Entry, EntryKind, Index, NodeId, Role, Term
from tests.raft.paper.bench import Bench, ack, beat, leader, positions, vote


def entry(index: Index, term: Term, configuration: Configuration, context: bytes = b"") -> Entry:
    return Entry(index, term, encode_configuration(configuration, context), EntryKind.CONFIGURATION)


def change(
    *, voters: tuple[int, ...] = (), learners: tuple[int, ...] = (), removed: tuple[int, ...] = (), context: bytes = b""
) -> ConfigurationChange:
    return ConfigurationChange(voters, learners, removed, context)


def ready_leader(voters: tuple[NodeId, ...] = (1, 2, 3), **more: int) -> Bench:
    """A leader of term 1 whose no-op is committed."""
    bench = leader(voters=voters, **more)
    bench.step(*[ack(voter, 1, 1) for voter in voters if voter != 1])
    bench.work()
    return bench


def follower(log: str = "1@1", **more: object) -> Bench:
    """A follower of node 2 in term 1."""
    bench = Bench(log, term=1, **more)  # type: ignore[arg-type]
    bench.step(Heartbeat(1, 2, 1, 0))
    bench.work()
    return bench


def append(prev: Index, *entries: Entry, commit: Index = 0, sender: NodeId = 2, term: Term = 1) -> AppendEntries:
    return AppendEntries(1, sender, term, prev, 1 if prev else 0, list(entries), commit)


# 4.1, 4.3: which configuration applies, and from when


def test_configuration_takes_effect_as_soon_as_it_is_appended() -> None:
    """Thesis 4.1: a server uses the latest configuration in its log, regardless of whether it is committed."""
    bench = ready_leader()
    assert bench.raw.propose_configuration(change(voters=(4,), context=b"four")) == 2
    joint = Configuration((1, 2, 3, 4), (), (1, 2, 3))
    assert bench.raw.configuration == joint
    assert bench.raw.configurations == [(0, Configuration((1, 2, 3)), b""), (2, joint, b"four")]
    receiver = follower()
    receiver.step(append(1, entry(2, 1, joint)))
    assert (receiver.raw.configuration, receiver.raw.commit_index) == (joint, 0)


def test_uncommitted_configuration_survives_a_restart() -> None:
    """Thesis 4.1, S-34: the configuration is read from the log, not kept only in memory."""
    bench = follower()
    joint = Configuration((1, 2, 3, 4), (), (1, 2, 3))
    bench.step(append(1, entry(2, 1, joint, b"ctx"), Entry(3, 1, b"x")))
    bench.work()
    bench.restart()
    assert bench.raw.configurations == [(0, Configuration((1, 2, 3)), b""), (2, joint, b"ctx")]


def test_configuration_is_reverted_when_its_entry_is_truncated() -> None:
    """Thesis 4.1: a server must be prepared to fall back to the previous configuration in its log."""
    bench = follower()
    joint = Configuration((1, 2, 3, 4), (), (1, 2, 3))
    bench.step(append(1, entry(2, 1, joint), entry(3, 1, Configuration((1, 2, 3, 4)))))
    bench.work()
    bench.step(AppendEntries(1, 3, 2, 2, 1, [Entry(3, 2, b"other")], 0))
    assert bench.raw.configuration == joint
    bench.step(AppendEntries(1, 3, 2, 1, 1, [Entry(2, 2, b"other")], 0))
    assert bench.raw.configurations == [(0, Configuration((1, 2, 3)), b"")]
    assert not bench.raw.pending_change


def test_joint_configuration_needs_both_majorities_to_commit() -> None:
    """Thesis 4.3: agreement requires separate majorities from both the old and the new configuration."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(voters=(4, 5), removed=(2, 3)))
    bench.work()
    assert bench.raw.configuration == Configuration((1, 4, 5), (), (1, 2, 3))
    bench.step(ack(4, 1, 2), ack(5, 1, 2))
    assert bench.raw.commit_index == 1
    bench.step(ack(2, 1, 2))
    assert bench.raw.commit_index == 2


def test_joint_configuration_needs_both_majorities_to_elect() -> None:
    """Thesis 4.3, S-31: nodes that do not know of their removal yet cannot elect a leader of their own."""
    joint = Configuration((1, 4, 5), (), (1, 2, 3))
    bench = follower(pre_vote=False)
    bench.step(append(1, entry(2, 1, joint)))
    bench.work()
    bench.campaign()
    assert {m.to for m in bench.sent_of(RequestVote)} == {2, 3, 4, 5}
    bench.step(vote(2, 2), vote(3, 2))
    assert bench.raw.role is Role.CANDIDATE
    bench.step(vote(4, 2))
    assert bench.raw.role is Role.LEADER
    other = follower(pre_vote=False)
    other.step(append(1, entry(2, 1, joint)))
    other.work()
    other.campaign()
    other.work()
    other.step(vote(4, 2), vote(5, 2))
    assert other.raw.role is Role.CANDIDATE


def test_log_entries_go_to_both_configurations() -> None:
    """Thesis 4.3: log entries are replicated to all servers in both configurations."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(voters=(4,), removed=(3,)))
    assert {m.to for m in bench.sent_of(AppendEntries)} == {2, 3, 4}


def test_leader_appends_the_new_configuration_once_the_joint_one_is_committed() -> None:
    """Thesis 4.3: once C_old,new is committed, the leader may create C_new, which carries the same context."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(voters=(4,), context=b"ctx"))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    assert bench.raw.configurations[-1] == (3, Configuration((1, 2, 3, 4)), b"ctx")
    assert bench.raw.pending_change
    bench.work()
    bench.step(ack(2, 1, 3), ack(4, 1, 3))
    assert (bench.raw.commit_index, bench.raw.pending_change) == (3, False)


def test_c_new_is_not_appended_until_the_joint_entry_is_committed() -> None:
    """Thesis 4.3: committing the entries before the joint configuration does not commit the joint configuration."""
    bench = ready_leader()
    bench.raw.propose([b"x"])
    bench.raw.propose_configuration(change(voters=(4,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    assert (bench.raw.commit_index, bench.r.log.last_index) == (2, 3)


def test_new_configuration_commits_with_its_own_majority() -> None:
    """Thesis 4.3: C_new is committed under the rules of C_new, so removed members do not count."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(voters=(4, 5), removed=(2, 3)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(4, 1, 2))
    bench.work()
    assert bench.raw.configuration == Configuration((1, 4, 5))
    bench.step(ack(2, 1, 3), ack(3, 1, 3))
    assert bench.raw.commit_index == 2
    bench.step(ack(4, 1, 3))
    assert bench.raw.commit_index == 3


def test_a_new_leader_completes_the_change() -> None:
    """Thesis 4.3, S-30: the new leader commits the inherited C_old,new under both majorities, and then
    appends C_new.
    """
    joint = Configuration((1, 2, 3, 4), (), (1, 2, 3))
    bench = follower(pre_vote=False)
    bench.step(append(1, entry(2, 1, joint, b"ctx")))
    bench.work()
    bench.campaign()
    bench.work()
    bench.step(vote(2, 2), vote(4, 2))
    bench.work()
    assert bench.raw.role is Role.LEADER
    bench.step(ack(3, 2, 3))  # nodes 1 and 3 are a majority of the old three voters, but not of the new four
    assert bench.raw.commit_index == 0
    bench.step(ack(4, 2, 3))
    assert bench.raw.configurations[-1] == (4, Configuration((1, 2, 3, 4)), b"ctx")
    with pytest.raises(ChangeRefused):
        bench.raw.propose_configuration(change(removed=(4,)))


def test_single_voter_can_be_replaced_in_one_change() -> None:
    """Thesis 4.3: one change may add and remove any number of servers."""
    bench = leader(voters=(1,))
    bench.raw.propose_configuration(change(voters=(2,), removed=(1,)))
    bench.work()
    assert bench.raw.commit_index == 1
    bench.step(ack(2, 1, 2))
    bench.work()
    assert bench.raw.configuration == Configuration((2,))
    bench.step(ack(2, 1, 3))
    assert [m.to for m in bench.sent_of(TimeoutNow)] == [2]


# 4.1: one change at a time


def test_change_is_refused_while_another_is_pending() -> None:
    """Thesis 4.1, S-29a: a leader must not begin a change before the last one has committed."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(learners=(4,)))
    with pytest.raises(ChangeRefused, match="in progress"):
        bench.raw.propose_configuration(change(learners=(5,)))
    bench.work()
    bench.step(ack(2, 1, 2))
    assert bench.raw.propose_configuration(change(learners=(5,))) == 3


def test_change_is_refused_until_the_leader_commits_an_entry_of_its_term() -> None:
    """Thesis 4.1 as corrected in 2015, S-29b: otherwise the quorums of two changes from different terms may not
    overlap.
    """
    bench = leader()
    with pytest.raises(ChangeRefused, match="its term"):
        bench.raw.propose_configuration(change(learners=(4,)))
    assert bench.r.log.last_index == 1
    bench.step(ack(2, 1, 1))
    bench.raw.propose_configuration(change(learners=(4,)))


def test_only_a_leader_changes_members() -> None:
    """Thesis 4.1: a follower refuses a change, and so does a leader that is transferring its leadership."""
    with pytest.raises(NotLeader):
        follower().raw.propose_configuration(change(learners=(4,)))
    bench = ready_leader()
    bench.raw.transfer_leadership(2)
    with pytest.raises(NotLeader):
        bench.raw.propose_configuration(change(learners=(4,)))


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        (change(), "no valid node IDs"),
        (change(voters=(0,)), "no valid node IDs"),
        (change(voters=(5, 5)), "a duplicate"),
        (change(voters=(5,), removed=(5,)), "a duplicate"),
        (change(removed=(9,)), "n9 is not a member"),
        (change(voters=(2,)), "n2 is already a member"),
        (change(learners=(4,)), "n4 is already a member"),
        (change(removed=(1, 2, 3)), "no voter"),
        (change(learners=(1, 2), removed=(3,)), "no voter"),
    ],
)
def test_invalid_change_is_refused(asked: ConfigurationChange, reason: str) -> None:
    with pytest.raises(ChangeRefused, match=reason):
        changed(Configuration((1, 2, 3), (4,)), asked)


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        (change(learners=(5,)), Configuration((1, 2, 3), (4, 5))),
        (change(removed=(4,)), Configuration((1, 2, 3))),
        (change(voters=(4,)), Configuration((1, 2, 3, 4), (), (1, 2, 3))),
        (change(voters=(5,), removed=(3,)), Configuration((1, 2, 5), (4,), (1, 2, 3))),
        (change(voters=(4,), learners=(6,), removed=(1, 2)), Configuration((3, 4), (6,), (1, 2, 3))),
        (change(voters=(4,), learners=(3,)), Configuration((1, 2, 4), (3,), (1, 2, 3))),  # 4 is promoted and 3 demoted
        (change(removed=(1, 2), context=b"x"), Configuration((3,), (4,), (1, 2, 3))),
    ],
)
def test_only_a_change_of_voters_uses_a_joint_configuration(
    asked: ConfigurationChange, expected: Configuration
) -> None:
    """Thesis 4.3, 4.2.1: learners are not part of any majority."""
    assert changed(Configuration((1, 2, 3), (4,)), asked) == expected


# 4.2.1: new members, and messages from non-members


def test_new_member_is_sent_entries_as_soon_as_its_addition_is_appended() -> None:
    """Thesis 4.2.1: a learner receives log entries, but does not count towards a commit."""
    bench = ready_leader(voters=(1, 2))
    bench.raw.propose_configuration(change(learners=(9,)))
    assert [(m.to, m.prev_index) for m in bench.sent_of(AppendEntries)] == [(2, 1), (9, 1)]
    bench.step(AppendEntriesResponse(1, 9, 1, 0, True, 1, 0))
    assert [(m.to, m.prev_index) for m in bench.sent_of(AppendEntries)] == [(9, 0)]
    bench.step(ack(9, 1, 2))
    assert bench.raw.commit_index == 1
    bench.step(ack(2, 1, 2))
    assert bench.raw.commit_index == 2


def test_check_quorum_gives_new_voters_time_to_respond() -> None:
    """Thesis 6.2: check-quorum counts a new voter as active until it has had an election timeout to respond."""
    bench = ready_leader(voters=(1,), election_ticks=4)
    bench.raw.propose_configuration(change(voters=(2, 3)))
    bench.tick(4)
    assert bench.raw.role is Role.LEADER
    bench.tick(4)
    assert bench.raw.role is Role.FOLLOWER


def test_node_without_a_configuration_follows_any_leader() -> None:
    """Thesis 4.2.1: a server accepts AppendEntries from a leader that is not part of its latest configuration."""
    bench = Bench(voters=())
    bench.tick(100)
    assert bench.work() == []
    four = Configuration((2, 3, 4), (1,))
    bench.step(AppendEntries(1, 3, 7, 0, 0, [entry(1, 5, four), *positions("2@7")], 1))
    assert [m.match_index for m in bench.sent_of(AppendEntriesResponse)] == [2]
    assert (bench.raw.leader_id, bench.raw.configuration) == (3, four)


def test_a_vote_is_granted_to_a_candidate_that_is_not_a_member() -> None:
    """Thesis 4.2.1: the candidate may have been added by a configuration that the voter's log still lacks."""
    bench = Bench("1@1", term=1)
    bench.step(RequestVote(1, 9, 2, 5, 1))
    assert [(m.to, m.granted) for m in bench.sent_of(RequestVoteResponse)] == [(9, True)]


def test_learner_that_does_not_know_of_its_promotion_still_votes() -> None:
    """Scenario S-11: the candidate has the newer configuration, in which this node's vote counts."""
    bench = Bench("1@1", term=1, voters=(2, 3), learners=(1,))
    bench.step(RequestVote(1, 2, 2, 2, 1))
    assert [m.granted for m in bench.sent_of(RequestVoteResponse)] == [True]


def test_learners_and_non_members_never_campaign() -> None:
    """Thesis 4.2.1, S-11: neither a timeout, nor TimeoutNow, nor an unreachable leader makes a non-voter campaign."""
    for members in ({"voters": (2, 3), "learners": (1,)}, {"voters": (2, 3)}, {"voters": ()}):
        bench = Bench("1@1", term=1, **members)  # type: ignore[arg-type]
        bench.step(Heartbeat(1, 2, 1, 1), TimeoutNow(1, 2, 1))
        bench.raw.leader_unreachable()
        bench.tick(50)
        assert bench.sent_of(RequestVote) == []


def test_vote_of_a_non_member_does_not_count() -> None:
    """Thesis 4.3: only voters of the configuration make a majority."""
    bench = Bench(pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(vote(8, 1), vote(9, 1))
    assert bench.raw.role is Role.CANDIDATE


# Queries from the driver


def test_configuration_at_returns_the_configuration_in_force_at_an_index() -> None:
    """Thesis 5.1: a snapshot carries the configuration that was in force at its last entry."""
    bench = follower()
    four = Configuration((1, 2, 3), (4,))
    five = Configuration((1, 2, 3), (4, 5))
    bench.step(append(1, entry(2, 1, four, b"4"), Entry(3, 1, b"x"), entry(4, 1, five, b"5"), commit=3))
    bench.work()
    at = [bench.raw.configuration_at(index) for index in range(5)]
    assert at == [(Configuration((1, 2, 3)), b"")] * 2 + [(four, b"4")] * 2 + [(five, b"5")]
    bench.storage.compact(3, *bench.raw.configuration_at(3))
    assert bench.raw.configurations == [(3, four, b"4"), (4, five, b"5")]
    bench.restart()
    assert bench.raw.configurations == [(3, four, b"4"), (4, five, b"5")]


def test_status_reports_a_pending_change() -> None:
    bench = ready_leader()
    bench.raw.propose_configuration(change(learners=(4,)))
    status = bench.raw.status()
    assert (status.configuration, status.pending_change) == (Configuration((1, 2, 3), (4,)), True)


# Encoding of a configuration entry


@pytest.mark.parametrize(
    "configuration",
    [Configuration((1,)), Configuration((2**64 - 1, 1), (7, 9)), Configuration((1, 2), (3,), (2, 4))],
)
def test_configuration_survives_encoding_and_decoding(configuration: Configuration) -> None:
    for context in (b"", b"\x00context"):
        assert decode_configuration(encode_configuration(configuration, context)) == (configuration, context)


GOOD = encode_configuration(Configuration((1, 2)), b"")


@pytest.mark.parametrize(
    "data",
    [
        b"",
        GOOD[:12],
        GOOD[:-1],
        b"\x09" + GOOD[1:],
        GOOD[:1] + b"\xff\xff\xff\xff" + GOOD[5:],
        encode_configuration(Configuration(()), b""),
        encode_configuration(Configuration((1, 1)), b""),
        encode_configuration(Configuration((0,)), b""),
    ],
)
def test_a_malformed_configuration_is_refused(data: bytes) -> None:
    """Data from a peer is validated, so that it cannot trigger an assertion."""
    with pytest.raises(MalformedMessage):
        decode_configuration(data)
    bench = follower()
    bench.step(append(1, Entry(2, 1, data, EntryKind.CONFIGURATION)))
    assert (bench.work(), bench.r.log.last_index) == ([], 1)


# 4.2.2, 4.2.3: removing members, including the leader


def test_leader_that_is_being_removed_does_not_count_itself() -> None:
    """Thesis 4.2.2, S-36: the leader keeps replicating to a cluster that excludes it, but is not part of the
    majority.
    """
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(1,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    bench.work()
    assert (bench.raw.configuration, bench.raw.role) == (Configuration((2, 3)), Role.LEADER)
    bench.step(ack(2, 1, 3))
    assert bench.raw.commit_index == 2
    bench.step(ack(3, 1, 3))
    assert bench.raw.commit_index == 3


def test_removed_leader_transfers_leadership_once_c_new_is_committed() -> None:
    """Thesis 4.2.2: the leader steps down when C_new is committed. A transfer (3.10) saves an election timeout."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(1,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    bench.work()
    assert bench.sent_of(TimeoutNow) == []
    bench.step(ack(2, 1, 3), ack(3, 1, 3))
    assert len(bench.sent_of(TimeoutNow)) == 1
    with pytest.raises(NotLeader):
        bench.raw.propose([b"x"])
    bench.step(HeartbeatResponse(1, 2, 2))  # node 2 has moved to a higher term
    assert bench.raw.role is Role.FOLLOWER
    bench.tick(100)
    assert bench.sent_of(RequestVote) == []


def test_removed_leader_steps_down_if_the_transfer_fails() -> None:
    """Thesis 4.2.2: a removed leader must step down even if no other node takes over."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(1,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    bench.work()
    bench.step(ack(2, 1, 3), ack(3, 1, 3))
    for _ in range(10):
        bench.step(beat(2, 1), beat(3, 1))
        bench.tick(1)
    assert bench.raw.role is Role.FOLLOWER


def test_node_excluded_from_c_new_campaigns_until_c_new_is_committed() -> None:
    """Thesis 4.2.2, Figure 4.6: the node may be the only one that holds C_new. Its own vote does not count."""
    joint = Configuration((2, 3), (), (1, 2, 3))
    bench = follower(pre_vote=False)
    bench.step(append(1, entry(2, 1, joint), entry(3, 1, Configuration((2, 3)))))
    bench.work()
    bench.tick(20)
    assert {m.to for m in bench.sent_of(RequestVote)} == {2, 3}
    bench.step(vote(2, 2))
    assert bench.raw.role is Role.CANDIDATE
    bench.step(vote(3, 2))
    assert bench.raw.role is Role.LEADER
    bench.work()
    bench.step(ack(2, 2, 4), ack(3, 2, 4))
    assert len(bench.sent_of(TimeoutNow)) == 1
    committed = follower(pre_vote=False)
    committed.step(append(1, entry(2, 1, joint), entry(3, 1, Configuration((2, 3))), commit=3))
    committed.tick(50)
    assert committed.sent_of(RequestVote) == []


def test_leader_informs_a_removed_member_and_then_stops_tracking_it() -> None:
    """Thesis 4.2.3: the leader sends the removed server C_new and its commit, so that the server does not disrupt
    elections.
    """
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(3,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    assert {m.to for m in bench.sent_of(AppendEntries)} == {2, 3}  # these messages carry C_new
    bench.step(ack(3, 1, 3), ack(2, 1, 3))
    assert {(m.to, m.commit) for m in bench.sent_of(Heartbeat)} == {(2, 3), (3, 3)}
    bench.tick(1)
    assert set(bench.raw.status().progress) == {1, 2}
    bench.raw.propose([b"x"])
    assert {m.to for m in bench.sent_of(AppendEntries)} == {2}


def test_leader_stops_tracking_a_removed_member_that_does_not_respond() -> None:
    """Thesis 4.2.2: committing C_new does not wait for the removed member."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(3,)))
    bench.work()
    bench.step(ack(2, 1, 2))
    bench.work()
    bench.step(ack(2, 1, 3))
    assert set(bench.raw.status().progress) == {1, 2, 3}
    for _ in range(10):
        bench.step(beat(2, 1))
        bench.tick(1)
    assert set(bench.raw.status().progress) == {1, 2}


def test_responses_from_a_removed_member_are_ignored() -> None:
    """Thesis 4.2.3: late acknowledgements and higher terms of removed servers do no harm."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(3,)))
    bench.work()
    bench.step(ack(2, 1, 2))
    bench.step(HeartbeatResponse(1, 3, 9))  # the leader still tracks node 3 here
    assert (bench.raw.role, bench.raw.term) == (Role.LEADER, 1)
    bench.work()
    bench.step(ack(2, 1, 3))
    for _ in range(10):
        bench.step(beat(2, 1))
        bench.tick(1)
    bench.work()
    bench.step(ack(3, 1, 3), ack(3, 9, 3), beat(3, 1), beat(3, 9), vote(3, 9, granted=False))
    bench.step(ReadIndex(1, 3, 1, 5))
    assert (bench.raw.role, bench.raw.term, bench.work()) == (Role.LEADER, 1, [])


def test_member_that_is_added_again_starts_with_match_index_zero() -> None:
    """Scenario S-33: acknowledgements from an earlier membership say nothing about the member's current disk."""
    bench = ready_leader(voters=(1, 2))
    bench.raw.propose_configuration(change(learners=(3,)))
    bench.work()
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    bench.work()
    bench.raw.propose_configuration(change(removed=(3,)))
    bench.work()
    bench.step(ack(2, 1, 3))
    bench.raw.propose_configuration(change(learners=(3,)))
    assert bench.raw.status().progress[3].match_index == 0


def test_a_removed_server_does_not_depose_a_leader() -> None:
    """Thesis 4.2.3, S-07: a node that hears a leader ignores vote requests, however high their term, and does not
    respond.
    """
    bench = follower(voters=(1, 2))
    bench.step(RequestVote(1, 3, 99, 5, 5), RequestVote(1, 3, 99, 5, 5, pre_vote=True))
    assert (bench.work(), bench.raw.term) == ([], 1)


def test_transfer_is_aborted_if_its_target_is_removed() -> None:
    """Thesis 3.10, S-36: the target is removed in mid-transfer."""
    bench = ready_leader()
    bench.raw.propose_configuration(change(removed=(3,)))
    bench.raw.transfer_leadership(3)
    bench.work()
    bench.step(ack(2, 1, 2))  # commits C_old,new, so the leader appends C_new
    bench.raw.propose([b"x"])
    assert bench.sent_of(TimeoutNow) == []

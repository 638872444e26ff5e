"""Tests the rules by which a follower commits entries before its leader does (raft/core/follower_commit.py)."""

import pytest

from raft.core.membership import encode_configuration
from raft.messages import AppendEntries, Forward, Heartbeat, InstallSnapshot, ReadIndex, ReadIndexResponse, RequestVote
from raft.types import Configuration, Entry, EntryKind
from tests.raft.paper.bench import Bench, ack, beat, positions, vote


def announcing_leader(
    voters: tuple[int, ...] = (1, 2, 3), follower_commit: bool = True, lease_reads: bool = False
) -> Bench:
    """A leader of term 1 that has committed its no-op, and has just proposed what node 2 forwarded as entry 2."""
    bench = Bench(voters=voters, lease_reads=lease_reads)
    bench.campaign()
    for pre_vote in (True, False):
        bench.work()
        bench.step(*[vote(voter, 1, pre_vote=pre_vote) for voter in voters if voter != 1])
    bench.work()
    bench.step(*[ack(voter, 1, 1) for voter in voters if voter != 1])
    bench.work()
    bench.sent.clear()
    bench.raw.forwarded(Forward(1, 2, 1, [b"a"], follower_commit))
    bench.raw.propose([b"a"])
    return bench


def announcements(bench: Bench) -> list[tuple[int, int]]:
    return [(m.to, m.stored_index) for m in bench.sent_of(Heartbeat) if m.stored_index]


def follower(log: str = "1@1", voters: tuple[int, ...] = (1, 2, 3), learners: tuple[int, ...] = ()) -> Bench:
    """A follower of node 2 in term 2, which has committed entry 1."""
    bench = Bench(log, term=2, commit=1, voters=voters, learners=learners)
    bench.step(Heartbeat(1, 2, 2, 0))
    return bench


def announcement(index: int, term: int = 2, sender: int = 2) -> Heartbeat:
    return Heartbeat(1, sender, term, 0, quiet=True, stored_index=index)


def test_leader_announces_only_after_its_save_and_only_to_the_member_that_forwarded() -> None:
    bench = announcing_leader()
    ready = bench.begin()
    assert not [m for m in bench.sent if isinstance(m, Heartbeat)]
    bench.save(ready)
    assert announcements(bench) == [(2, 2)]


@pytest.mark.parametrize(
    "settings", [{"voters": (1, 2, 3, 4, 5)}, {"follower_commit": False}, {"lease_reads": True}], ids=str
)
def test_no_announcement_with_five_voters_an_older_follower_or_lease_reads(settings: dict) -> None:
    bench = announcing_leader(**settings)
    assert announcements(bench) == []
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    assert (2, 2) in [(m.to, m.commit) for m in bench.sent_of(Heartbeat)]


def test_leader_does_not_announce_entries_that_it_appended_during_the_save() -> None:
    bench = announcing_leader()
    ready = bench.begin()
    bench.raw.propose([b"b"])
    bench.save(ready)
    assert announcements(bench) == [(2, 2), (2, 3)]


@pytest.mark.parametrize(
    ("acknowledging", "forwards", "expected"), [((2, 3), True, [(2, 3)]), ((2,), True, []), ((2, 3), False, [])]
)
def test_announcements_end_when_a_voter_lags_or_the_member_stops_forwarding(
    acknowledging: tuple[int, ...], forwards: bool, expected: list
) -> None:
    bench = announcing_leader()
    bench.work()
    bench.step(*[ack(voter, 1, 2) for voter in acknowledging])
    bench.tick(2 * bench.r.config.heartbeat_ticks)
    if forwards:
        bench.raw.forwarded(Forward(1, 2, 1, [b"b"]))
    bench.raw.propose([b"b"])
    assert announcements(bench) == expected


def test_announcement_replaces_the_commit_notification() -> None:
    bench = announcing_leader()
    announcements(bench)
    bench.step(ack(2, 1, 2), ack(3, 1, 2))
    assert [m.to for m in bench.sent_of(Heartbeat) if m.commit == 2] == [3]


def test_follower_commits_once_both_members_have_stored_the_entry() -> None:
    bench = follower()
    bench.step(AppendEntries(1, 2, 2, 1, 1, positions("2@2 3@2"), 1), announcement(2))
    ready = bench.begin()
    assert bench.raw.commit_index == 1
    bench.save(ready)
    assert bench.raw.commit_index == 2
    bench.step(announcement(9))
    assert bench.raw.commit_index == 3


def test_follower_does_not_commit_an_entry_of_an_older_term_by_itself() -> None:
    bench = follower("1@1 2@1")
    bench.step(announcement(2))
    bench.work()
    assert bench.raw.commit_index == 1


@pytest.mark.parametrize(("voters", "learners"), [((1, 2, 3, 4), ()), ((2, 3), (1,))])
def test_follower_does_not_commit_unless_it_and_the_leader_are_a_quorum(voters: tuple, learners: tuple) -> None:
    bench = follower("1@1 2@2", voters, learners)
    bench.step(announcement(2))
    assert bench.raw.commit_index == 1


@pytest.mark.parametrize(("outgoing", "expected"), [((2, 3, 4), 1), ((1, 2, 3), 2)])
def test_follower_and_leader_must_also_be_a_majority_of_the_outgoing_voters(outgoing: tuple, expected: int) -> None:
    """Otherwise the outgoing voters 3 and 4 could elect a leader that lacks the entry (4.3)."""
    bench = follower(voters=outgoing)
    data = encode_configuration(Configuration((1, 2), voters_outgoing=outgoing), b"")
    joint = Entry(2, 2, data, EntryKind.CONFIGURATION)
    bench.step(AppendEntries(1, 2, 2, 1, 1, [joint], 1), announcement(2))
    bench.work()
    assert bench.raw.commit_index == expected


def test_follower_does_not_commit_while_a_snapshot_is_being_installed() -> None:
    bench = follower("1@1 2@2")
    bench.step(InstallSnapshot(1, 2, 2, 9, 2, Configuration((1, 2, 3))), announcement(2))
    assert bench.raw.commit_index == 1


@pytest.mark.parametrize(("commit", "expected"), [(2, True), (3, False)])
def test_committed_entries_are_applied_before_the_save_only_if_they_are_on_disk(commit: int, expected: bool) -> None:
    bench = follower("1@1 2@2")
    bench.step(AppendEntries(1, 2, 2, 2, 2, positions("3@2"), commit))
    assert bench.begin().applies_before_save == expected


def test_announcement_does_not_count_in_a_later_term() -> None:
    bench = follower()
    bench.step(announcement(2), AppendEntries(1, 3, 3, 1, 1, positions("2@3"), 1))
    bench.work()
    assert bench.raw.commit_index == 1


def test_read_on_the_leader_waits_for_announced_entries() -> None:
    bench = announcing_leader()
    bench.work()
    context = bench.raw.read_index()
    bench.work()
    bench.step(beat(3, 1, 1))
    bench.work()
    assert bench.reads == {}
    bench.step(ack(2, 1, 2))
    bench.work()
    assert bench.reads == {context: 2}


def test_leader_answers_a_followers_read_at_once_with_the_announced_index() -> None:
    bench = announcing_leader()
    bench.work()
    bench.step(ReadIndex(1, 3, 1, 77))
    assert [(m.index, m.uncommitted) for m in bench.sent_of(ReadIndexResponse)] == [(2, True)]


def test_follower_holds_a_read_until_it_has_committed_the_index() -> None:
    bench = follower()
    context = bench.raw.read_index()
    bench.step(ReadIndexResponse(1, 2, 2, context, 2, uncommitted=True))
    bench.work()
    assert bench.reads == {}
    bench.step(AppendEntries(1, 2, 2, 1, 1, positions("2@2"), 1))
    bench.work()
    assert bench.reads == {context: 2}


def test_held_read_is_dropped_in_a_new_term() -> None:
    """Its index may be overwritten, so the caller has to ask the next leader."""
    bench = follower()
    bench.step(ReadIndexResponse(1, 2, 2, bench.raw.read_index(), 2, uncommitted=True))
    bench.step(RequestVote(1, 3, 3, 1, 1, transfer=True), AppendEntries(1, 3, 3, 1, 1, positions("2@3"), 2))
    bench.work()
    assert (bench.raw.commit_index, bench.reads) == (2, {})

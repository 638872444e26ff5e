"""Tests the rules of snapshots and compaction (Raft thesis, chapter 5), first on the leader and then on the
follower.
"""

import pytest

from raft.core.progress import ProgressState
from raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    RequestVote,
)
from raft.ready import Ready
from raft.types import Configuration, Entry, Index, NodeId, Role, SnapshotMeta, Term
from tests.raft.paper.bench import Bench, ack, beat, leader, positions

THREE = Configuration((1, 2, 3))


def compacted_leader(compacted: Index = 4, log: str = "1@1 2@1 3@1 4@1 5@1") -> Bench:
    """Return a leader of term 2 whose log starts after `compacted`. Node 2 is up to date, and node 3 has not
    responded.
    """
    bench = leader(log, term=2)
    last = bench.r.log.last_index
    bench.step(ack(2, 2, last))
    bench.work()
    bench.storage.compact(compacted, THREE)
    return bench


def reject(
    sender: NodeId, rejected: Index, hint: Index = 0, term: Term = 2, hint_term: Term = 0
) -> AppendEntriesResponse:
    return AppendEntriesResponse(1, sender, term, hint, True, rejected, hint_term)


def asked(bench: Bench) -> list[NodeId]:
    """Process all Readys, and return the nodes to which they request a snapshot transfer."""
    found: list[NodeId] = []
    while bench.raw.has_ready():
        ready = bench.begin()
        found += ready.snapshots_to_send
        bench.save(ready)
    return found


def lagging(bench: Bench) -> Bench:
    """Deliver a rejection that shows that node 3 has an empty log."""
    bench.step(reject(3, bench.r.progress[3].next_index - 1))
    return bench


def snapshot(
    index: Index, term: Term, *, sender: NodeId = 2, in_term: Term = 1, configuration: Configuration = THREE
) -> InstallSnapshot:
    return InstallSnapshot(1, sender, in_term, index, term, configuration, b"ctx")


def install(bench: Bench, ready: Ready) -> None:
    """Install the Ready's snapshot and save the Ready, as a driver would."""
    meta = ready.snapshot
    assert meta is not None
    bench.storage.reset(meta.index, meta.term, meta.configuration, meta.context)
    bench.save(ready)


# The leader


def test_the_leader_sends_a_snapshot_when_the_next_entry_is_compacted() -> None:
    """Thesis 5.3: a snapshot is needed when the leader has already discarded the next entry that it has to send."""
    bench = lagging(compacted_leader())
    assert asked(bench) == [3]
    progress = bench.raw.status().progress[3]
    assert (progress.state, progress.snapshot_index) == (ProgressState.SNAPSHOT, 4)


def test_snapshot_transfer_is_requested_only_once() -> None:
    """Thesis 5.3: a transfer takes a long time, and neither appends nor a second transfer would speed it up."""
    bench = lagging(compacted_leader())
    assert asked(bench) == [3]
    for _ in range(5):
        bench.raw.propose([b"x"])
        bench.tick(1)
        bench.step(beat(2, 2), beat(3, 2), reject(3, 6), reject(3, 5))
        assert asked(bench) == []
    assert all(m.prev_index == 4 and not m.entries for m in bench.sent if m.to == 3 and isinstance(m, AppendEntries))


def test_heartbeats_continue_during_a_snapshot_transfer() -> None:
    """Thesis 5.3, S-21: the follower must not start an election while it receives a snapshot."""
    bench = lagging(compacted_leader())
    bench.work()
    bench.tick(1)
    assert {(m.to, m.commit) for m in bench.sent_of(Heartbeat)} == {(2, 6), (3, 0)}


def test_replication_resumes_after_the_snapshots_last_entry() -> None:
    """Thesis 5.3: the entries after the snapshot are sent from the log."""
    bench = lagging(compacted_leader())
    asked(bench)
    bench.work()
    bench.raw.propose([b"x"])
    bench.work()
    bench.step(ack(3, 2, 5))
    assert [(m.to, m.prev_index, len(m.entries)) for m in bench.sent_of(AppendEntries)] == [(3, 5, 2)]
    progress = bench.raw.status().progress[3]
    assert (progress.state, progress.snapshot_index, progress.match_index) == (ProgressState.REPLICATE, 0, 5)


def test_stale_responses_do_not_end_a_snapshot_transfer() -> None:
    """Scenario S-14: an acknowledgement of an entry that was compacted says nothing about the snapshot."""
    bench = lagging(compacted_leader())
    asked(bench)
    bench.step(ack(3, 2, 2), ack(3, 2, 0), reject(3, 6), reject(3, 3))
    assert asked(bench) == []
    assert bench.raw.status().progress[3].state is ProgressState.SNAPSHOT


def test_leader_recovers_from_a_lost_snapshot_acknowledgement() -> None:
    """Scenario S-25: the leader probes the follower with each heartbeat. This also covers a crash just after the
    installation.
    """
    bench = lagging(compacted_leader())
    asked(bench)
    bench.work()
    bench.tick(1)
    assert [(m.prev_index, m.prev_term, m.entries) for m in bench.sent_of(AppendEntries)] == [(4, 1, [])]
    bench.step(reject(3, 4), ack(3, 2, 4))
    bench.work()
    assert bench.raw.status().progress[3].state is ProgressState.REPLICATE
    bench.tick(1)
    assert bench.sent_of(AppendEntries) == []


def test_failed_transfer_is_retried_once_the_member_responds() -> None:
    """Thesis 5.3: the leader does not retry immediately, so that it sends no snapshot to a member that is down."""
    bench = lagging(compacted_leader())
    asked(bench)
    bench.raw.snapshot_failed(3)
    assert bench.raw.status().progress[3].state is ProgressState.PROBE
    for _ in range(3):
        bench.tick(1)
        assert asked(bench) == []
    bench.step(beat(3, 2))
    assert asked(bench) == [3]


def test_failure_of_an_obsolete_transfer_is_ignored() -> None:
    """A transfer is obsolete if its receiver has caught up or is not a member, or if the sender is no longer leader."""
    bench = lagging(compacted_leader())
    asked(bench)
    bench.step(ack(3, 2, 6))
    for peer in (3, 2, 9, 1):
        bench.raw.snapshot_failed(peer)
    assert bench.raw.status().progress[3].state is ProgressState.REPLICATE
    bench.step(HeartbeatResponse(1, 2, 3))
    bench.raw.snapshot_failed(3)
    assert (bench.raw.role, asked(bench)) == (Role.FOLLOWER, [])


def test_second_snapshot_is_sent_if_the_log_is_compacted_past_the_first() -> None:
    """Scenarios S-21, S-24: the log is compacted again before the follower has finished the first snapshot."""
    bench = lagging(compacted_leader())
    asked(bench)
    bench.storage.compact(6, THREE)
    bench.step(ack(3, 2, 4))
    assert asked(bench) == [3]
    bench.step(ack(3, 2, 6))
    assert asked(bench) == []
    assert bench.raw.status().progress[3].state is ProgressState.REPLICATE


def test_replication_falls_back_to_a_snapshot_after_a_compaction() -> None:
    """Thesis 5.3: this also applies if the leader knows the follower's match index and has compacted beyond it."""
    bench = compacted_leader(3)
    bench.step(ack(3, 2, 5))
    bench.work()
    bench.step(reject(3, 6))  # an append was lost, so the leader probes after index 5, which is about to be compacted
    bench.storage.compact(6, THREE)
    assert asked(bench) == [3]


# The follower


def test_a_snapshot_replaces_a_shorter_log() -> None:
    """Thesis 5.3: the follower discards its entire log; it is all superseded by the snapshot."""
    bench = Bench("1@1 2@1", term=1)
    bench.step(Heartbeat(1, 2, 1, 1), snapshot(9, 1))
    ready = bench.begin()
    assert ready.snapshot == SnapshotMeta(9, 1, THREE, b"ctx")
    assert (ready.entries, ready.committed, ready.must_sync) == ([], [], True)
    assert [m for m in bench.sent if isinstance(m, AppendEntriesResponse)] == []
    install(bench, ready)
    assert [(m.match_index, m.rejected) for m in bench.sent_of(AppendEntriesResponse)] == [(9, False)]
    status = bench.raw.status()
    assert (status.first_index, status.last_index, status.last_term, status.commit, status.applied) == (10, 9, 1, 9, 9)
    bench.step(AppendEntries(1, 2, 1, 9, 1, positions("10@1"), 10))
    bench.work()
    assert [entry.index for entry in bench.committed] == [10]


def test_a_snapshot_discards_a_conflicting_log() -> None:
    """Thesis 5.3, S-22: entries that conflict with the snapshot, and all that follows them, are removed."""
    bench = Bench("1@1 2@1 3@2 4@2 5@2", term=3)
    bench.step(Heartbeat(1, 2, 3, 0), snapshot(4, 3, in_term=3))
    install(bench, bench.begin())
    bench.work()
    assert (bench.r.log.last_index, bench.r.log.last_term) == (4, 3)
    bench.restart()  # the old log must not reappear (S-23)
    assert (bench.r.log.last_index, bench.r.log.last_term, bench.raw.commit_index) == (4, 3, 4)


def test_snapshot_of_a_log_prefix_keeps_the_later_entries() -> None:
    """Thesis 5.3: if the log holds the snapshot's last entry, the entries after it are still valid and are retained."""
    bench = Bench("1@1 2@1 3@1 4@1", term=1)
    bench.step(Heartbeat(1, 2, 1, 1), snapshot(3, 1))
    ready = bench.begin()
    assert ready.snapshot is None
    bench.save(ready)
    assert [m.match_index for m in bench.sent_of(AppendEntriesResponse)] == [3]
    assert (bench.r.log.last_index, bench.raw.commit_index) == (4, 3)
    assert [entry.index for entry in bench.committed] == [1, 2, 3]


@pytest.mark.parametrize("index", [1, 2, 3])
def test_an_old_snapshot_changes_nothing(index: Index) -> None:
    """Scenario S-26: a snapshot at or below the commit index is ignored, and the follower responds with its commit
    index.
    """
    bench = Bench("1@1 2@1 3@1 4@1", term=1, commit=3)
    bench.step(snapshot(index, 1))
    ready = bench.begin()
    assert ready.snapshot is None
    bench.save(ready)
    assert [m.match_index for m in bench.sent_of(AppendEntriesResponse)] == [3]
    assert bench.r.log.last_index == 4


def test_follower_adopts_the_configuration_of_a_snapshot() -> None:
    """Thesis 5.1, S-26: a snapshot carries the latest configuration as of its last entry."""
    four = Configuration((2, 3, 4), (1,))
    bench = Bench(voters=())
    bench.step(snapshot(7, 2, in_term=5, configuration=four))
    install(bench, bench.begin())
    assert bench.raw.configurations == [(7, four, b"ctx")]
    bench.restart()
    assert bench.raw.configurations == [(7, four, b"ctx")]


def test_follower_accepts_the_sender_of_a_snapshot_as_its_leader() -> None:
    """Thesis 5.3: InstallSnapshot follows the term rules of AppendEntries."""
    bench = Bench("1@1", term=1)
    bench.step(snapshot(7, 2, in_term=3))
    assert (bench.raw.term, bench.raw.leader_id) == (3, 2)
    bench.step(snapshot(8, 2, sender=3, in_term=3))  # ignored, because term 3 already has a leader
    assert bench.begin().snapshot == SnapshotMeta(7, 2, THREE, b"ctx")


def test_a_snapshot_of_an_old_term_is_refused() -> None:
    """Thesis 5.3: reply immediately if term < currentTerm."""
    bench = Bench("1@1", term=4)
    bench.step(snapshot(7, 2, in_term=3))
    assert [(m.term, m.rejected) for m in bench.sent_of(AppendEntriesResponse)] == [(4, True)]
    assert bench.r.snapshot is None


def test_candidate_becomes_a_follower_on_receiving_a_snapshot() -> None:
    """Thesis 3.4, 5.3: the sender of a snapshot is the leader of its term."""
    bench = Bench("1@1", term=1, pre_vote=False)
    bench.campaign()
    bench.work()
    bench.step(snapshot(7, 1, in_term=2))
    assert (bench.raw.role, bench.raw.leader_id) == (Role.FOLLOWER, 2)


def installing() -> tuple[Bench, Ready]:
    """Return a follower that is installing a snapshot at index 9 and term 1, and the pending Ready."""
    bench = Bench("1@1 2@1", term=1)
    bench.step(Heartbeat(1, 2, 1, 1))
    bench.work()
    bench.step(snapshot(9, 1))
    return bench, bench.begin()


def test_nothing_is_appended_while_a_snapshot_is_installed() -> None:
    """Scenario S-25: the log is about to be discarded, so any entry acknowledged during the installation
    would be lost.
    """
    bench, ready = installing()
    bench.step(AppendEntries(1, 2, 1, 2, 1, positions("3@1"), 3), Heartbeat(1, 2, 1, 2))
    assert (bench.r.log.last_index, bench.raw.commit_index) == (2, 1)
    install(bench, ready)
    sent = bench.work()
    assert [m.match_index for m in sent if isinstance(m, AppendEntriesResponse)] == [9]
    assert len([m for m in sent if isinstance(m, HeartbeatResponse)]) == 1


def test_node_does_not_campaign_while_it_installs_a_snapshot() -> None:
    """Scenario S-09: the node would request votes on the strength of a log that it is about to discard."""
    bench, ready = installing()
    bench.tick(50)
    assert bench.raw.role is Role.FOLLOWER
    install(bench, ready)
    bench.work()
    bench.tick(1)
    assert {m.last_index for m in bench.sent_of(RequestVote)} == {9}


def test_a_second_snapshot_during_an_installation_is_dropped() -> None:
    """Scenario S-24: the first installation completes, and the leader continues from that snapshot."""
    bench, ready = installing()
    bench.step(snapshot(12, 1), snapshot(13, 2, sender=3, in_term=2))
    install(bench, ready)
    assert bench.r.log.last_index == 9
    sent = [m for m in bench.work() if isinstance(m, AppendEntriesResponse)]
    assert [(m.to, m.term, m.match_index) for m in sent] == [(2, 1, 9)]


def test_installation_completes_although_a_new_term_begins() -> None:
    """Thesis 3.6.3: a snapshot holds only committed entries, so it is valid in every later term."""
    bench, ready = installing()
    bench.step(Heartbeat(1, 3, 2, 0))
    install(bench, ready)
    bench.work()
    bench.step(AppendEntries(1, 3, 2, 9, 1, positions("10@2"), 10))
    bench.work()
    assert (bench.r.log.last_index, bench.raw.commit_index) == (10, 10)


def test_late_apply_report_does_not_lower_the_applied_index_after_a_snapshot() -> None:
    """The state machine may report its progress on older entries after the snapshot has been installed."""
    bench = Bench("1@1 2@1", term=1)
    bench.step(Heartbeat(1, 2, 1, 2))
    ready = bench.begin()
    bench.storage.save(ready.hard_state, ready.entries, True)
    bench.raw.saved(ready)  # the entries are passed to the state machine, but not yet applied
    bench.step(snapshot(9, 1))
    install(bench, bench.begin())
    bench.raw.applied(2)
    assert bench.raw.applied_index == 9
    bench.raw.applied(9)


def test_snapshot_discards_entries_that_are_not_saved_yet() -> None:
    """Scenario S-20: an append and a snapshot arrive between two Readys."""
    bench = Bench("1@1", term=1)
    bench.step(AppendEntries(1, 2, 1, 1, 1, positions("2@1 3@1"), 3))
    bench.step(snapshot(9, 1))
    ready = bench.begin()
    assert (ready.entries, ready.committed) == ([], [])
    install(bench, ready)
    assert [m.match_index for m in bench.sent_of(AppendEntriesResponse)] == [3, 9]  # the snapshot covers index 3


@pytest.mark.parametrize(
    "message",
    [
        snapshot(0, 1),
        snapshot(5, 0),
        snapshot(5, 2),
        snapshot(2**63, 1),
        snapshot(5, 1, configuration=Configuration(())),
    ],
)
def test_invalid_snapshot_message_is_dropped(message: InstallSnapshot) -> None:
    """Data from a peer is validated, so that it cannot trigger an assertion."""
    bench = Bench("1@1", term=1)
    bench.step(message)
    assert (bench.work(), bench.r.snapshot, bench.raw.leader_id) == ([], None, 0)


def test_entries_that_a_snapshot_covers_are_not_applied() -> None:
    """Entries that were committed before the snapshot arrived appear neither in its Ready nor in a later one."""
    bench = Bench("1@1 2@1 3@1", term=1)
    bench.step(AppendEntries(1, 2, 1, 3, 1, [Entry(4, 1, b"x")], 4))
    bench.step(snapshot(9, 1))
    ready = bench.begin()
    assert ready.hard_state is not None
    assert ready.hard_state.commit == 9
    install(bench, ready)
    bench.work()
    assert bench.committed == []

"""Coverage marks: counters of rare situations that a run of many seeds must reach ("sometimes" assertions).

A simulation that never truncates a log proves nothing about truncation. So each mark counts how often its situation
occurred, and the report names those that never did. A mark is derived from the core's trace events or from a node's
state, or is counted directly by the simulator code that causes the situation.
"""

from collections import Counter
from typing import Final, final

from raft.core.invariants import Moment
from raft.core.state import Raft, is_member
from raft.errors import ProposalDropped
from raft.messages import AppendEntries, Message, ReadIndex, RequestVote
from raft.types import NO_NODE, Configuration, NodeId, Role

MARKS: Final = {
    # Elections
    "pre_vote": "a follower asked whether it could win",
    "pre_vote_refused": "a pre-candidate was refused by a quorum, or heard a leader",
    "election_lost": "a candidate was refused by a quorum, or heard the winner",
    "became_leader": "a candidate won",
    "deposed": "a leader met a newer term",
    "lost_quorum": "a leader gave up because no quorum answered",
    "stall_deposed": "a leader that was away for an election timeout gave up before it read anything",
    "two_leaders": "an old leader did not know yet that a newer term had one",
    "vote_protected": "a request for a vote was ignored because a leader had been heard",
    "vote_lost_in_crash": "a node crashed before the save of a vote that it had decided on",
    "term_jump": "a node learned of a term that was newer by two or more",
    # Replication
    "truncated": "a follower cut entries that another leader's log does not have",
    "truncated_stable": "... that were on its disk",
    "truncated_in_save": "... that were on their way to the disk",
    "probed": "a leader fell back to probing",
    "late_append": "an append arrived that begins below the commit index",
    "older_terms_committed": "a no-op committed entries of older terms",
    "committed_before_own_disk": "a leader committed what its own disk did not have yet",
    "committed_by_follower": "a follower committed entries that its leader had not committed yet",
    "inflight_full": "a leader waited for answers because of its inflight bounds",
    "append_cut": "an append was cut at append_bytes_max",
    "refused_too_many": "a proposal was refused because too much was uncommitted",
    "refused_forward": "a forwarded proposal came to a node that did not lead",
    "duplicate_command": "a command was in the log twice and took effect once",
    "apply_backlog": "the state machine was so far behind that nothing more was handed out",
    "dropped_untrue": "a message that cannot be true was dropped",
    # Reads
    "read_waited_for_noop": "a new leader had to commit before it could answer a read",
    "read_shared": "several reads shared a round",
    "read_by_follower": "a follower answered a read",
    "read_held_by_follower": "a follower held a read until its index was committed",
    "read_asked_again": "a lost read round was asked again",
    "read_answered_late": "an answer came for a context that nobody waited for",
    "read_of_replaced_leader": "a leader was asked for a read when another one had been elected",
    "read_answered_in_next_life": "a reader restarted and asked again before its first answer came",
    "lease_read": "a leader answered a read without a round",
    # Membership
    "changed_learners": "a configuration with other learners was entered",
    "joint": "a joint configuration was entered",
    "joint_of_several": "... that adds or removes more than one voter",
    "joint_completed": "a leader left a joint configuration",
    "joint_completed_by_another": "... that another leader had entered",
    "configuration_taken_back": "a configuration was cut off again",
    "change_refused_pending": "a change was refused: another one is under way",
    "change_refused_no_commit": "a change was refused: the leader has not committed in its term",
    "joined_empty": "a process without a log became a member",
    "promoted": "a learner became a voter",
    "removed_told": "a member learned that it was removed",
    "leader_removed": "a leader learned that it is no voter any more",
    "removed_campaigns": "a process that is no member of the newest configuration asked for votes",
    "unknown_leader": "an append came from a node that is not in the receiver's configuration",
    "vote_of_unknown": "a vote was asked for by a node that is not in the voter's configuration",
    # Snapshots
    "snapshot_needed": "a member lacked what a leader had compacted",
    "snapshot_taken": "a snapshot was taken for a transfer",
    "snapshot_installed": "a state machine took a snapshot over",
    "snapshot_discards_log": "... in place of a log that went further",
    "snapshot_not_needed": "a snapshot was offered to a member that had all of it",
    "snapshot_held": "a snapshot was not installed, since the log held its last entry",
    "snapshot_resumed": "a transfer went on where an earlier one had broken off",
    "snapshot_failed": "a transfer came to nothing, and the leader probed again",
    "snapshot_outdated": "a snapshot became useless while it was kept: the log went on without it",
    "crash_in_install": "a node crashed while it installed a snapshot",
    "reset_at_start": "a start finished an installation that a crash had cut off",
    # Disks and processes
    "crash_in_save": "a node crashed during a save",
    "crash_kept_part": "... of which a part, but not all, was kept",
    "cut_in_truncation": "the power went during a save that replaced entries",
    "power_cut_all": "every node lost its power at once",
    "disk_failed": "an fsync failed and the node died of it",
    "crash_in_recovery": "a node crashed again while it read its log",
    "segments_removed": "a compaction removed segments of the log",
    "crash_in_compaction": "a node crashed during a compaction",
    "applied_again": "a restarted node applied entries that it had applied before",
    "paused_leader": "a leader was paused",
    "leader_unreachable": "a node noticed the death of its leader at once",
    # Leadership transfer
    "transfer": "a leader began to hand over",
    "transfer_done": "... and the target led the next term",
    "transfer_given_up": "... and gave up",
    "timeout_now_dropped": "a request to campaign at once was ignored",
}

# Maps the first two words of a trace event to the name of its counter in MARKS.
_FACTS: Final = {
    "became pre-candidate": "pre_vote",
    "became leader": "became_leader",
    "lost its": "lost_quorum",
    "ignored RequestVote": "vote_protected",
    "transfers leadership": "transfer",
    "gives up": "transfer_given_up",
    "dropped TimeoutNow": "timeout_now_dropped",
    "is back": "configuration_taken_back",
    "is no": "leader_removed",
}
_VERBS: Final = {
    "truncates": "truncated",
    "probes": "probed",
    "dropped": "dropped_untrue",
    "holds": "snapshot_held",
}


@final
class Marks:
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._joint_of: NodeId = NO_NODE  # the node that was the leader when the newest joint configuration began

    def hit(self, name: str) -> None:
        assert name in MARKS, f"no such mark: {name}"
        self.counts[name] += 1

    def fact(self, fact: str) -> None:
        """If the core's trace event `fact` reports one of the rare situations in MARKS, count that situation."""
        words = fact.split(" ", 2)
        mark = _FACTS.get(" ".join(words[:2]))
        if mark is not None:
            self.counts[mark] += 1
        elif words[0] in _VERBS:
            self.counts[_VERBS[words[0]]] += 1
        elif fact.endswith("has got no snapshot"):
            self.counts["snapshot_failed"] += 1
        elif " needs a snapshot: " in fact:
            self.counts["snapshot_needed"] += 1

    def turned(self, before: Moment | None, r: Raft) -> None:
        """Count the rare situations that occurred in a driver iteration. `before` is the node's previous state, or None
        if the node has just started.
        """
        log = r.log
        if r.role is Role.LEADER:
            if log.commit_index > log.stable_index:
                self.hit("committed_before_own_disk")
            if before is not None and before.commit_index < r.noop_index - 1 and log.commit_index >= r.noop_index:
                self.hit("older_terms_committed")
            full = r.config.inflight_appends_max
            if full < 8 and any(peer.inflight_count >= full for peer in r.progress.values()):
                self.hit("inflight_full")
        if r.reads_uncommitted:
            self.hit("read_held_by_follower")
        if log.applying_index < log.commit_index and log.applying_bytes >= r.config.apply_bytes_max:
            self.hit("apply_backlog")
        if before is not None and before.role is not r.role and r.role is Role.FOLLOWER:
            if before.role is Role.PRE_CANDIDATE:
                self.hit("pre_vote_refused")
            elif before.role is Role.CANDIDATE:
                self.hit("election_lost")
            elif before.term < r.term:
                self.hit("deposed")

    def arrives(self, r: Raft, message: Message, newest: Configuration) -> None:
        """Count the rare situations that an arriving message shows, such as a sender that the receiver does not know as
        a member (thesis 4.2.1).

        `newest` is the newest configuration that any node has applied.
        """
        if isinstance(message, RequestVote):
            if not is_member(r, message.sender):
                self.hit("vote_of_unknown")
            if message.sender not in newest.members():
                self.hit("removed_campaigns")
        elif isinstance(message, AppendEntries) and not is_member(r, message.sender):
            self.hit("unknown_leader")

    def steps(self, r: Raft, message: Message) -> None:
        """Count the rare situations that a message will cause. Call this just before the core handles the message."""
        if message.term > r.term + 1:
            self.hit("term_jump")
        if isinstance(message, AppendEntries):
            if message.prev_index < r.log.commit_index:
                self.hit("late_append")
        elif isinstance(message, ReadIndex):
            self.reads(r)

    def reads(self, r: Raft) -> None:
        """Count a read that must wait because its leader has not committed an entry of its own term yet."""
        if r.role is Role.LEADER and r.log.commit_index < r.noop_index:
            self.hit("read_waited_for_noop")

    def refuses_change(self, error: ProposalDropped) -> None:
        if "in progress" in str(error):
            self.hit("change_refused_pending")
        elif "not committed" in str(error):
            self.hit("change_refused_no_commit")

    def enters(self, r: Raft) -> None:
        """Count the kind of membership change when a new configuration takes effect on a node."""
        if len(r.configurations) < 2:
            return
        before = r.configurations[-2][1]
        after = r.configuration
        if before.learners != after.learners and not after.voters_outgoing:
            self.hit("changed_learners")
        if set(before.learners) & set(after.voters):
            self.hit("promoted")
        if not before.voters:
            self.hit("joined_empty")
        if after.voters_outgoing:
            self.hit("joint")
            if len(set(after.voters) ^ set(after.voters_outgoing)) > 1:
                self.hit("joint_of_several")
        if r.role is Role.LEADER:
            if after.voters_outgoing:
                self._joint_of = r.node_id
            elif before.voters_outgoing:
                self.hit("joint_completed")
                if self._joint_of != r.node_id:
                    self.hit("joint_completed_by_another")

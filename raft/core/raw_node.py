"""RawNode: the interface of the Raft core, which has no clock, disk or network.

    step, tick, propose, read_index, ...    what happens to the node
    has_ready -> ready -> ... -> saved      what the driver has to do, one batch at a time
    applied                                 the state machine has caught up

raft/ready.py describes how to handle a Ready, and in which order. All other methods may be called between `ready` and
`saved`; their results are part of the next Ready. After a stall, step the received messages before you tick, so that a
leader is not replaced only because its messages were waiting.
"""

from raft.config import Config
from raft.core import election, follower_commit, membership, reads, replication, roles, snapshots, transfer
from raft.core import step as steps
from raft.core.log import RaftLog
from raft.core.ports import Loaded, LogReader, Rng, Tracer
from raft.core.state import Raft, send
from raft.core.status import ProgressStatus, Status
from raft.messages import Forward, Message
from raft.ready import Ready
from raft.types import Configuration, ConfigurationChange, Copyable, Entry, HardState, Index, NodeId, Role, Term

__all__ = ["ProgressStatus", "RawNode", "Status"]


class RawNode(Copyable):
    def __init__(
        self, config: Config, log: LogReader, loaded: Loaded, applied: Index, rng: Rng, tracer: Tracer | None = None
    ) -> None:
        """`applied` is the last index that the state machine has applied. Delivery starts after it."""
        raft_log = RaftLog(log, loaded.hard_state.commit, applied)
        configurations = [(log.first_index - 1, loaded.configuration, loaded.context)]
        for entry in loaded.configuration_entries:
            configurations.append((entry.index, *membership.decode_configuration(entry.data)))
        self._raft = Raft(config, raft_log, loaded.hard_state, configurations, rng, tracer)
        self._given = loaded.hard_state  # the last hard state given to the driver
        self._in_flight: Ready | None = None
        roles.become_follower(self._raft, loaded.hard_state.term, self._raft.leader_id)

    @property
    def term(self) -> Term:
        return self._raft.term

    @property
    def role(self) -> Role:
        return self._raft.role

    @property
    def leader_id(self) -> NodeId:
        return self._raft.leader_id

    @property
    def commit_index(self) -> Index:
        return self._raft.log.commit_index

    @property
    def last_index(self) -> Index:
        return self._raft.log.last_index

    @property
    def applied_index(self) -> Index:
        return self._raft.log.applied_index

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the newest in the log, committed or not."""
        return self._raft.configuration

    @property
    def configurations(self) -> list[tuple[Index, Configuration, bytes]]:
        """The configurations as (index, configuration, context), oldest first.

        The first is in force at first_index - 1, and each of the others comes from an entry of the log.
        """
        membership.compacted(self._raft)
        return list(self._raft.configurations)

    def configuration_at(self, index: Index) -> tuple[Configuration, bytes]:
        """The configuration in force at `index` and its context; first_index - 1 <= index <= last_index."""
        return membership.in_force_at(self._raft, index)

    @property
    def pending_change(self) -> bool:
        """Whether the newest configuration is joint, or not known to be committed."""
        return membership.is_pending(self._raft)

    @property
    def raft(self) -> Raft:
        """The core's internal state. The driver, tests and invariants may read it."""
        return self._raft

    def tick(self, passed: int = 1) -> None:
        """Advance the clock. The election and heartbeat timers advance by one tick, regardless of `passed`.

        `passed` is the number of ticks that have really elapsed, which lease reads need. It is more than 1 after a
        stall, and 0 when the driver only wants to speed up an election.
        """
        steps.tick(self._raft, passed)

    def step(self, message: Message) -> None:
        """Handle a received message. An implausible message is traced and dropped; nothing is raised."""
        steps.step(self._raft, message)

    def propose(self, data: list[bytes]) -> None:
        """Append one entry for each item. Raises NotLeader or TooManyProposals; then nothing was appended."""
        replication.propose(self._raft, data)

    def forward(self, data: list[bytes]) -> None:
        """Send proposals to the leader, with no retry and no response. Requires a follower that knows its leader."""
        r = self._raft
        send(r, Forward(r.leader_id, r.node_id, r.term, data))

    def propose_configuration(self, change: ConfigurationChange) -> Index:
        """Begin a membership change and return the index of its first entry. Raises NotLeader or ChangeRefused.

        The change is complete when `pending_change` is False again and `configuration` is the new one. Like any
        uncommitted entry, it may be overwritten by the next leader.
        """
        return membership.propose(self._raft, change)

    def snapshot_failed(self, peer: NodeId) -> None:
        """Report that a transfer requested in Ready.snapshots_to_send has failed to get the snapshot to `peer`.

        Also call this if the transfer seemed to succeed but `peer` is still in SNAPSHOT some time later, since it may
        have crashed before acknowledging. Another transfer is requested once `peer` has responded to a heartbeat.
        """
        snapshots.failed(self._raft, peer)

    def leader_unreachable(self) -> None:
        """Report that the leader has exited: its stream was reset and reconnecting failed. An election starts soon."""
        election.leader_unreachable(self._raft)

    def read_index(self) -> int | None:
        """Request the index for a linearizable read. Return a number (the context) that identifies the result in
        Ready.reads, or None if no leader is known.

        All calls before the next Ready get the same context. If the leader changes or a message is lost, no result ever
        appears, and the caller must retry.
        """
        return reads.read_index(self._raft)

    def transfer_leadership(self, to: NodeId) -> None:
        """Transfer leadership to `to`; 0 means the most up-to-date voter. Does nothing if that is impossible."""
        transfer.transfer_leadership(self._raft, to)

    def defer(self, members: list[NodeId]) -> None:
        """Until the next call, send to these members only once per heartbeat interval (thrifty replication)."""
        r = self._raft
        if r.role is Role.LEADER and members != r.deferred:
            r.deferred = members
            r.send_due = True

    def forwarded(self, message: Forward) -> None:
        """Report that a follower has forwarded proposals, so that it can commit them sooner (follower_commit.py)."""
        if message.follower_commit:
            follower_commit.forwarded(self._raft, message.sender)

    def has_ready(self) -> bool:
        r = self._raft
        log = r.log
        return (
            r.send_due
            or r.heartbeat_due
            or log.has_unstable
            or bool(r.messages)
            or bool(r.messages_after_save)
            or bool(r.read_states)
            or log.can_apply(r.config.apply_bytes_max)
            or log.commit_index != self._given.commit
            or r.term != self._given.term
            or r.vote != self._given.vote
            or reads.can_begin(r)
            or reads.can_release(r)
        )

    def ready(self) -> Ready:
        """Return everything that the driver has to do now. Call `saved` before requesting the next Ready."""
        assert self._in_flight is None, "a Ready is in flight"
        r = self._raft
        log = r.log
        steps.flush(r)
        given = self._given
        hard_state = None
        must_sync = log.has_unstable
        if r.term != given.term or r.vote != given.vote or log.commit_index != given.commit:
            hard_state = self._given = HardState(r.term, r.vote, log.commit_index)
            must_sync = must_sync or r.term != given.term or r.vote != given.vote
        apply_bytes_max = r.config.apply_bytes_max
        entries: list[Entry] = []
        committed: list[Entry] = []
        snapshot = r.snapshot
        if snapshot is None:
            entries = log.unstable_entries()
            if log.can_apply(apply_bytes_max):
                committed = log.take_committed(apply_bytes_max)
        else:  # the snapshot replaces the log and the state, so there is nothing else to store or apply
            hard_state = self._given = HardState(r.term, r.vote, snapshot.index)
            must_sync = True
        ready = self._in_flight = Ready(
            hard_state,
            entries,
            r.messages,
            r.messages_after_save,
            committed,
            r.read_states,
            must_sync,
            snapshot,
            r.snapshots_to_send,
        )
        r.messages = []
        r.messages_after_save = []
        r.read_states = []
        r.snapshots_to_send = []
        return ready

    def saved(self, ready: Ready) -> None:
        """Report that the hard state and entries of `ready` are on disk, or that its snapshot is installed."""
        assert ready is self._in_flight, "not the Ready in flight"
        self._in_flight = None
        steps.saved(self._raft, ready.hard_state, ready.entries, ready.snapshot)

    def applied(self, index: Index) -> None:
        """Report that the state machine has applied everything up to `index`, so that more may be delivered."""
        self._raft.log.applied(index)

    def status(self) -> Status:
        r = self._raft
        log = r.log
        return Status(
            node_id=r.node_id,
            term=r.term,
            vote=r.vote,
            role=r.role,
            leader_id=r.leader_id,
            commit=log.commit_index,
            applied=log.applied_index,
            first_index=log.first_index,
            last_index=log.last_index,
            last_term=log.last_term,
            replicated_index=r.replicated_index,
            progress={
                peer.node_id: ProgressStatus(
                    peer.match_index,
                    peer.next_index,
                    peer.state,
                    peer.recent_active,
                    peer.inflight_count,
                    peer.inflight_bytes,
                    peer.snapshot_index,
                )
                for peer in r.progress.values()
            },
            read_pending=len(r.read_rounds) + len(r.reads_waiting),
            uncommitted_bytes=r.uncommitted_bytes,
            configuration=r.configuration,
            pending_change=membership.is_pending(r),
            lease=reads.holds_lease(r),
        )

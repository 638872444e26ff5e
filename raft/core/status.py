"""What `RawNode.status` returns: a copy of the core's state."""

from dataclasses import dataclass

from raft.core.progress import ProgressState
from raft.types import Configuration, Index, NodeId, Role, Term


@dataclass(frozen=True, slots=True)
class ProgressStatus:
    """What a leader knows about one member."""

    match_index: Index
    next_index: Index
    state: ProgressState
    recent_active: bool
    inflight_count: int  # unacknowledged appends
    inflight_bytes: int  # the size of the entries in the unacknowledged appends
    snapshot_index: Index  # the member needs a snapshot of at least this index; 0 if it needs none


@dataclass(frozen=True, slots=True)
class Status:
    """The state of one node, for display and metrics."""

    node_id: NodeId
    term: Term
    vote: NodeId
    role: Role
    leader_id: NodeId  # NO_NODE while none is known
    commit: Index
    applied: Index
    first_index: Index
    last_index: Index
    last_term: Term
    replicated_index: Index  # every member is known to have the log up to here on its disk
    # The progress of all members if this node is the leader, and otherwise empty
    progress: dict[NodeId, ProgressStatus]
    read_pending: int  # number of unconfirmed read rounds plus reads waiting for a round
    uncommitted_bytes: int
    configuration: Configuration  # the newest in the log, committed or not
    pending_change: bool  # `configuration` is joint, or not known to be committed
    lease: bool  # with lease_reads: this leader currently serves reads without contacting a quorum

"""Raft: the state of Figure 3.1 as one object. The rules are functions on it, with one file for each topic.

`send` decides when a message may be sent. Votes, requests for votes and acknowledgements say what is on our disk, so
they wait for the save. A leader's appends and heartbeats need not wait for its own fsync (thesis 10.2.1), because the
leader counts towards a commit only once it has saved the entries, like any other member.
"""

from collections import deque
from typing import final

from raft.config import Config
from raft.core.log import RaftLog
from raft.core.ports import Rng, Tracer
from raft.core.progress import Progress
from raft.messages import AppendEntriesResponse, Message, ReadIndexResponse, RequestVote, RequestVoteResponse
from raft.types import NO_NODE, Configuration, Entry, HardState, Index, NodeId, ReadState, Role, SnapshotMeta, Term

# Maximum number of reads waiting for a read round. Beyond that, the oldest read is dropped and its caller retries.
READS_WAITING_MAX = 4096
READ_ROUNDS_MAX = 1024  # the limit on unconfirmed rounds; beyond it the oldest is dropped


@final
class ReadRound:
    """Reads that are confirmed together."""

    __slots__ = ("index", "number", "requests")

    def __init__(self, number: int, index: Index, requests: list[tuple[NodeId, int]]) -> None:
        self.number = number
        self.index = index  # the highest index that may have been committed when the round began
        self.requests = requests  # (requesting node, context)


@final
class Raft:
    __slots__ = (
        "announced_index",
        "clock",
        "config",
        "configuration",
        "configurations",
        "deferred",
        "election_elapsed",
        "election_timeout",
        "failover_until",
        "first_context",
        "handed_over",
        "heartbeat_commits",
        "heartbeat_due",
        "heartbeat_elapsed",
        "leader_id",
        "leader_lost",
        "lease_ticks",
        "leaving",
        "log",
        "lost_index",
        "messages",
        "messages_after_save",
        "next_context",
        "node_id",
        "noop_index",
        "progress",
        "promised_to",
        "promised_until",
        "read_context",
        "read_round",
        "read_rounds",
        "read_states",
        "reads_uncommitted",
        "reads_waiting",
        "replicated_index",
        "rng",
        "role",
        "round_clocks",
        "saved_state",
        "send_due",
        "snapshot",
        "snapshots_to_send",
        "term",
        "tracer",
        "transfer_elapsed",
        "transfer_target",
        "uncommitted",
        "uncommitted_bytes",
        "vote",
        "votes",
    )

    def __init__(
        self,
        config: Config,
        log: RaftLog,
        state: HardState,
        configurations: list[tuple[Index, Configuration, bytes]],
        rng: Rng,
        tracer: Tracer | None,
    ) -> None:
        self.config = config
        self.node_id = config.node_id
        self.rng = rng
        self.tracer = tracer
        self.log = log
        # The configurations as (index, configuration, context), oldest first. The last is in force, even if uncommitted
        # (4.1). The others, back to first_index - 1, are needed after a truncation or for a snapshot.
        self.configurations = configurations
        self.configuration = configurations[-1][1]
        self.snapshot: SnapshotMeta | None = None  # a received snapshot that is about to replace our log

        self.term: Term = state.term  # the latest term that we have seen
        self.vote: NodeId = state.vote  # our vote in this term; it never changes once it is given
        self.saved_state = state  # what is on our disk
        self.role = Role.FOLLOWER
        self.leader_id: NodeId = NO_NODE  # the leader of this term, if we know it
        self.lost_index: Index = 0  # an entry that we acknowledged to a leader but no longer have, or 0
        self.replicated_index: Index = 0  # every member has stored the log up to here; never decreases within a term
        # The highest stored index that this term's leader has announced (follower_commit.py). The leader tracks what it
        # has sent to any member, and a follower tracks what it has received.
        self.announced_index: Index = 0

        self.clock = 0  # ticks since the start, including those of a stall
        self.election_elapsed = 0  # ticks since contact with a leader; on a leader, since its last quorum check
        self.election_timeout = 0  # in ticks; drawn at random at each reset of the timer
        self.heartbeat_elapsed = 0
        self.leader_lost = False  # the leader has exited, so vote requests are no longer ignored (6.2)
        self.failover_until = 0  # the `clock` at which a fast failover gives up; 0 after a leader's message or our vote
        # With lease reads: until `promised_until` we vote for nobody but `promised_to`. After a start we do not know
        # what we have promised, so we vote for nobody for an election timeout.
        self.promised_until = config.election_ticks
        self.promised_to: NodeId = NO_NODE
        self.votes: dict[NodeId, bool] = {}  # on a candidate: the first response of each voter (S-03)

        # Only a leader uses the following fields, which are reset for each term.
        self.progress: dict[NodeId, Progress] = {}  # by ID, for every member including the leader
        # Removed members that do not know of their removal yet, each with the `clock` at which we stop sending to it.
        self.leaving: dict[NodeId, int] = {}
        self.snapshots_to_send: list[NodeId] = []  # the members that need a snapshot, for the next Ready
        self.noop_index: Index = 0  # the first entry of our term
        self.uncommitted: deque[tuple[Index, int]] = deque()  # (last index, bytes) of each uncommitted batch
        self.uncommitted_bytes = 0
        self.transfer_target: NodeId = NO_NODE
        self.transfer_elapsed = 0
        self.handed_over = False  # we have sent TimeoutNow in this term, so lease reads are no longer safe
        self.heartbeat_commits = (0, 0)  # the commit index at each of the last two heartbeats, oldest first
        self.heartbeat_due = False  # the next flush sends something to every member
        self.send_due = False  # some member may need a message; `flush` finds out which one
        self.deferred: list[NodeId] = []  # `flush` sends to these members only when a heartbeat is due
        self.read_round = 0  # the number of the newest read round
        # For lease reads: a confirmed read round gives a lease until it is `lease_ticks` old. `round_clocks` holds the
        # number and the starting `clock` of each recent round.
        self.lease_ticks = int((config.election_ticks - 1) * (1 - config.lease_read_drift) - 1)
        self.round_clocks: deque[tuple[int, int]] = deque(maxlen=config.election_ticks)
        self.read_rounds: deque[ReadRound] = deque(maxlen=READ_ROUNDS_MAX)  # the unconfirmed rounds, oldest first
        # The reads that wait for the next round
        self.reads_waiting: deque[tuple[NodeId, int]] = deque(maxlen=READS_WAITING_MAX)

        # A read's context is the number that matches it to its response. A late response must not confirm a newer read
        # (S-38), so a context is never reused, even after a restart, and responses with unknown contexts are dropped.
        self.first_context = rng.below(2**62)
        self.next_context = self.first_context
        self.read_context: int | None = None  # the context of the reads requested since the last Ready
        # On a follower: responses to its reads that wait until their index is committed, oldest first
        self.reads_uncommitted: deque[ReadIndexResponse] = deque(maxlen=READ_ROUNDS_MAX)

        # The output that is collected for the next Ready.
        self.messages: list[Message] = []
        self.messages_after_save: list[Message] = []
        self.read_states: list[ReadState] = []


def send(r: Raft, message: Message) -> None:
    """Put a message into the next Ready, to be sent either before or after the save."""
    assert message.to != r.node_id, "a message to ourselves"
    if (
        isinstance(message, (AppendEntriesResponse, RequestVote, RequestVoteResponse))
        # Our term is not on disk yet and could be lost in a crash, so every message must wait for the save.
        or r.saved_state.term != r.term
    ):
        r.messages_after_save.append(message)
    else:
        r.messages.append(message)


def trace(r: Raft, fact: str) -> None:
    if r.tracer is not None:
        r.tracer.emit(r.node_id, r.term, fact)


def append_entries(r: Raft, entries: list[Entry]) -> None:
    """Append to the leader's own log; its followers get the entries with the next flush."""
    r.log.append(entries)
    r.send_due = True


def is_voter(r: Raft, node_id: NodeId) -> bool:
    return node_id in r.configuration.voters or node_id in r.configuration.voters_outgoing


def is_member(r: Raft, node_id: NodeId) -> bool:
    return is_voter(r, node_id) or node_id in r.configuration.learners

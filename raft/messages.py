"""The messages between members: those of the thesis, and a few more.

`to` and `sender` are node IDs, and `term` is the sender's term. `codec.decode_batch` creates messages from a peer's
bytes and checks that they are well formed. The core checks that they are plausible.
"""

from typing import NamedTuple, TypeAlias, final

from raft.types import Configuration, Entry, Index, NodeId, Term


@final
class RequestVote:
    """Requests a vote (thesis 3.4) or a pre-vote (9.6). In a pre-vote, `term` is the term of the planned election."""

    __slots__ = ("last_index", "last_term", "pre_vote", "sender", "term", "to", "transfer")

    def __init__(
        self,
        to: NodeId,
        sender: NodeId,
        term: Term,
        last_index: Index,
        last_term: Term,
        pre_vote: bool = False,
        transfer: bool = False,
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.last_index = last_index
        self.last_term = last_term
        self.pre_vote = pre_vote
        self.transfer = transfer  # a leadership transfer (3.10): vote even if a leader was heard recently


@final
class RequestVoteResponse:
    """Grants or refuses a vote. `term` is that of the request if the vote is granted, and otherwise the voter's own."""

    __slots__ = ("granted", "pre_vote", "sender", "term", "to")

    def __init__(self, to: NodeId, sender: NodeId, term: Term, granted: bool, pre_vote: bool = False) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.granted = granted
        self.pre_vote = pre_vote


@final
class AppendEntries:
    """Replicates `entries`, which directly follow prev_index@prev_term (thesis 3.5). An empty one is a probe."""

    __slots__ = (
        "commit",
        "entries",
        "prev_index",
        "prev_term",
        "read_round",
        "replicated_index",
        "sender",
        "term",
        "to",
    )

    def __init__(
        self,
        to: NodeId,
        sender: NodeId,
        term: Term,
        prev_index: Index,
        prev_term: Term,
        entries: list[Entry],
        commit: Index,
        read_round: int = 0,
        replicated_index: Index = 0,
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.prev_index = prev_index
        self.prev_term = prev_term
        self.entries = entries
        self.commit = commit  # the leader's commit index, which may lie beyond the entries
        self.read_round = read_round  # the newest read round; the response confirms it and all older ones
        self.replicated_index = replicated_index  # every member has stored the log up to here, so it may be compacted


@final
class AppendEntriesResponse:
    __slots__ = ("hint_term", "match_index", "read_round", "rejected", "rejected_index", "sender", "term", "to")

    def __init__(
        self,
        to: NodeId,
        sender: NodeId,
        term: Term,
        match_index: Index,
        rejected: bool = False,
        rejected_index: Index = 0,
        hint_term: Term = 0,
        read_round: int = 0,
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        # On acceptance, the index up to which the follower has stored the leader's log. On rejection, the index that
        # the leader should probe next.
        self.match_index = match_index
        self.rejected = rejected
        self.rejected_index = rejected_index  # the rejected prev_index, to recognize a late response
        self.hint_term = hint_term  # the follower's term at match_index: lets the leader skip a whole term
        self.read_round = read_round


@final
class Heartbeat:
    """Asserts leadership, carries the commit index and confirms reads. It proves nothing about the logs."""

    __slots__ = ("commit", "quiet", "read_round", "replicated_index", "sender", "stored_index", "term", "to")

    def __init__(
        self,
        to: NodeId,
        sender: NodeId,
        term: Term,
        commit: Index,
        read_round: int = 0,
        replicated_index: Index = 0,
        quiet: bool = False,
        stored_index: Index = 0,
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.commit = commit  # capped at the receiver's match_index, since the logs may differ after it
        self.read_round = read_round
        self.replicated_index = replicated_index
        self.quiet = quiet  # the heartbeat only carries a new commit index or stored index, and needs no response
        self.stored_index = stored_index  # the leader has its log on disk up to here, or 0 (core/follower_commit.py)


class Vitals(NamedTuple):
    """What a member tells its peers about its own progress (raft/fitness)."""

    applied: Index
    save_ms: int  # its longest recent save
    apply_ms: int  # its longest recent apply
    is_fit: bool  # it is fit, and in contact with a leader
    hears_receiver: bool  # it has recently got the receiver's vitals
    delay_ms: int = 0  # the longest recent delay of the vitals of its most punctual peer
    work_ms: int = 0  # its longest save or apply of the latest entries, which a peer may still be working on


@final
class HeartbeatResponse:
    """Responds to a heartbeat or, with term 0, carries vitals.

    Older releases close the stream at an unknown type of message, but their core ignores a response of term 0.
    """

    __slots__ = ("read_round", "sender", "term", "to", "vitals")

    def __init__(
        self, to: NodeId, sender: NodeId, term: Term, read_round: int = 0, vitals: Vitals | None = None
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.read_round = read_round
        self.vitals = vitals


@final
class ReadIndex:
    """A follower's request for the index of a linearizable read (thesis 6.4)."""

    __slots__ = ("context", "sender", "term", "to")

    def __init__(self, to: NodeId, sender: NodeId, term: Term, context: int) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.context = context  # identifies the request; never reused, not even after a restart


@final
class ReadIndexResponse:
    __slots__ = ("context", "index", "sender", "term", "to", "uncommitted")

    def __init__(
        self, to: NodeId, sender: NodeId, term: Term, context: int, index: Index, uncommitted: bool = False
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.context = context
        self.index = index
        self.uncommitted = uncommitted  # the leader has stored `index`, but does not know yet that it is committed


@final
class TimeoutNow:
    """Tells the target of a leadership transfer to campaign immediately (thesis 3.10)."""

    __slots__ = ("sender", "term", "to")

    def __init__(self, to: NodeId, sender: NodeId, term: Term) -> None:
        self.to = to
        self.sender = sender
        self.term = term


@final
class Forward:
    """Proposals that a follower forwards to the leader, without retries. A non-leader drops them."""

    __slots__ = ("data", "follower_commit", "sender", "term", "to")

    def __init__(self, to: NodeId, sender: NodeId, term: Term, data: list[bytes], follower_commit: bool = True) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.data = data
        self.follower_commit = follower_commit  # the sender reads `Heartbeat.stored_index`; older releases do not


@final
class InstallSnapshot:
    """Reports a received snapshot (thesis 5.3). This message is never sent over the network.

    The receiver's driver passes it to its own core once the whole snapshot has arrived and is verified.
    """

    __slots__ = ("configuration", "context", "index", "sender", "snapshot_term", "term", "to")

    def __init__(
        self,
        to: NodeId,
        sender: NodeId,
        term: Term,
        index: Index,
        snapshot_term: Term,
        configuration: Configuration,
        context: bytes = b"",
    ) -> None:
        self.to = to
        self.sender = sender
        self.term = term
        self.index = index  # the last entry that the snapshot contains
        self.snapshot_term = snapshot_term  # that entry's term
        self.configuration = configuration  # the configuration in force at `index`
        self.context = context


Message: TypeAlias = (
    RequestVote
    | RequestVoteResponse
    | AppendEntries
    | AppendEntriesResponse
    | Heartbeat
    | HeartbeatResponse
    | ReadIndex
    | ReadIndexResponse
    | TimeoutNow
    | Forward
    | InstallSnapshot
)

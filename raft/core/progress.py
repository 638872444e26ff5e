"""Progress: what a leader knows about one member, and how much it may send to it.

    PROBE      one append at a time: the leader looks for the last point where the logs agree
    REPLICATE  the point is known: appends leave without waiting for responses, within bounds of count and bytes
    SNAPSHOT   the log no longer has what the member needs: the driver sends a snapshot, the core only heartbeats

           accepted                needed entries are gone               has what a snapshot holds
    PROBE ----------> REPLICATE    PROBE, REPLICATE ------> SNAPSHOT    ----------> REPLICATE
          <----------                                               ----------> PROBE, when it next answers
           rejected                                                   failed

The leader has a progress for itself as well: its match_index is what the leader's own disk holds.
"""

from collections import deque
from enum import IntEnum
from typing import final

from raft.types import INDEX_MAX, Index, NodeId, Term


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


@final
class Progress:
    __slots__ = (
        "_inflight",
        "commit_told",
        "echoed_round",
        "forwarded_until",
        "inflight_bytes",
        "lease_clock",
        "match_index",
        "next_index",
        "node_id",
        "overdue",
        "probe_due",
        "probe_sent",
        "recent_active",
        "round_sent",
        "snapshot_index",
        "snapshot_term",
        "state",
    )

    def __init__(self, node_id: NodeId, next_index: Index) -> None:
        self.node_id = node_id
        self.match_index = 0  # the member has stored our log up to this index; never decreases within a term
        self.next_index = next_index  # first index not yet sent; always > match_index
        self.state = ProgressState.PROBE
        self.snapshot_index = 0  # SNAPSHOT: the member needs a snapshot of at least this index; otherwise 0
        self.snapshot_term = 0  # the term of the entry at snapshot_index
        self.probe_sent = False  # PROBE: an append has been sent and has no response yet
        self.probe_due = False  # REPLICATE: an append may have been lost; send one to find out, even if it is empty
        # True if an append was already in flight when this heartbeat interval began, and no append has been
        # acknowledged since.
        self.overdue = False
        self.recent_active = False  # the member has responded since the last quorum check
        self.commit_told = 0  # the highest commit index sent to the member, capped at the last entry sent to it
        self.round_sent = 0  # the newest read round that the member was sent
        self.echoed_round = 0  # the newest read round that the member has echoed
        self.lease_clock = -INDEX_MAX  # for lease reads: our clock when the round `echoed_round` began
        # The member has forwarded a proposal, so it is told our stored index until this tick (follower_commit.py).
        self.forwarded_until = -1
        self.inflight_bytes = 0
        self._inflight: deque[tuple[Index, int]] = deque()  # (last index, bytes) of each unacknowledged append

    @property
    def unanswered(self) -> bool:
        return self.probe_sent or self.match_index < self.next_index - 1

    @property
    def inflight_count(self) -> int:
        return len(self._inflight)

    def add_inflight(self, last_index: Index, size: int) -> None:
        self._inflight.append((last_index, size))
        self.inflight_bytes += size

    def release_inflight(self, match_index: Index) -> None:
        """Release the in-flight appends up to `match_index`. One response may acknowledge several appends."""
        inflight = self._inflight
        while inflight and inflight[0][0] <= match_index:
            self.inflight_bytes -= inflight.popleft()[1]

    def accept(self, match_index: Index) -> None:
        """Record that the member has stored our log up to `match_index`. Late responses change nothing (S-14)."""
        self.match_index = max(self.match_index, match_index)
        if match_index >= self.next_index:
            self.next_index = match_index + 1
        if self.state is ProgressState.REPLICATE:
            self.release_inflight(match_index)
        elif match_index >= self.match_index and match_index >= self.snapshot_index:
            self.state = ProgressState.REPLICATE
            self.snapshot_index = 0
            self.probe_sent = False
            self.next_index = self.match_index + 1

    def become_probe(self, next_index: Index) -> None:
        self.state = ProgressState.PROBE
        self.snapshot_index = 0
        self.probe_sent = False
        self.probe_due = False
        self.next_index = max(next_index, self.match_index + 1)
        self.commit_told = min(self.commit_told, self.match_index)
        self._inflight.clear()
        self.inflight_bytes = 0

    def become_snapshot(self, snapshot_index: Index, snapshot_term: Term) -> None:
        """Enter SNAPSHOT, because the member needs entries up to `snapshot_index` that our log no longer has."""
        self.become_probe(self.match_index + 1)
        self.state = ProgressState.SNAPSHOT
        self.snapshot_index = snapshot_index
        self.snapshot_term = snapshot_term

    def snapshot_failed(self) -> None:
        """Go back to probing, but only after the member has responded to a heartbeat, since it may be down."""
        self.become_probe(self.match_index + 1)
        self.probe_sent = True

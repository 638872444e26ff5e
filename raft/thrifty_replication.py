"""Thrifty replication: a leader sends entries immediately only to the fastest majority, and to the rest a moment later.

However small an append is, it costs a follower a loop iteration and an fsync, and the leader one message each way. So
the members outside the fastest majority are "deferred": they get the entries of a few milliseconds in one message, or
those of half a round trip if that is longer. They take part in a read round only if it is unconfirmed after that delay.

This is safe, because Raft tolerates delayed messages. If a member of the majority is slow or down, commits wait only
for that delay. Then the deferred members have the entries too, and the fastest of them joins the majority.
"""

from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable
from typing import Final, final

from raft.core.progress import ProgressState
from raft.core.raw_node import RawNode
from raft.core.state import Raft
from raft.types import NO_NODE, Index, NodeId, Role

RACE_TICKS: Final = 50  # once per this many ticks, send to all members at once to find the fastest


@final
class ThriftyReplication:
    def __init__(self, seconds: float, wake: Callable[[], None]) -> None:
        """`seconds` is the delay on a fast network; 0 disables deferring. `wake` is called when a delay has elapsed."""
        self._seconds = seconds
        self._wake = wake
        self._timer: TimerHandle | None = None
        self.is_due = False
        self._owed: Index = 0  # a member may be deferred only after it has been sent the log up to this index
        self._round = 0  # the first read round that began after the timer was started
        self._fastest: list[NodeId] = []
        self._asked: dict[NodeId, int] = {}  # the tick at which each member last forwarded a proposal or read

    def asked(self, node_id: NodeId, tick: int) -> None:
        """Record that a member has forwarded a proposal or read. Its clients are waiting, so it is not deferred."""
        self._asked[node_id] = tick

    def turn(self, raw: RawNode, tick: int, round_trip: float = 0.0) -> None:
        """Choose the members to defer. Call this before each Ready."""
        r = raw.raft
        if r.role is not Role.LEADER or not self._seconds:
            return
        is_due = self.is_due
        self.is_due = False
        if is_due and self._is_missed(r):
            self._owed = r.log.last_index
            raw.defer([])
        elif r.heartbeat_due:
            return  # it goes to all members, with whatever they lack
        elif r.send_due or r.reads_waiting or (is_due and r.read_rounds):
            raw.defer(self._deferrable(r, tick))
            if r.deferred and self._timer is None:
                self._timer = get_running_loop().call_later(max(self._seconds, round_trip / 2), self._on_timer)
                self._round = r.read_round + 1

    def _is_missed(self, r: Raft) -> bool:
        """Whether to stop deferring. True if a deferred member lacks entries or the commit index, or if a read round
        has stayed unconfirmed for the whole delay.
        """
        if r.read_rounds and r.read_rounds[0].number <= self._round:
            return True
        return any(
            member not in r.progress or r.progress[member].commit_told < r.log.last_index for member in r.deferred
        )

    def _deferrable(self, r: Raft, tick: int) -> list[NodeId]:
        voters = r.configuration.voters
        progress = r.progress
        if r.configurations[-1][0] > r.log.commit_index or r.leaving or r.transfer_target != NO_NODE:
            return []  # the membership or leadership is changing, and with it the majority
        ranks = [
            (progress[member].match_index, progress[member].echoed_round, member in self._fastest, member)
            for member in voters
            if member != r.node_id
        ]
        ranks.sort(reverse=True)
        self._fastest = [rank[-1] for rank in ranks[: len(voters) // 2]]
        if tick % RACE_TICKS == 0:
            return []
        return [
            member
            for member, peer in progress.items()
            if member not in self._fastest
            and member != r.node_id
            and peer.state is ProgressState.REPLICATE
            and peer.next_index > self._owed
            and tick > self._asked.get(member, -2) + 1
        ]

    def _on_timer(self) -> None:
        self._timer = None
        self.is_due = True
        self._wake()

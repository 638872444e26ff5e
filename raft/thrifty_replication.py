"""Thrift: a leader tells only the quickest majority at once, and the other members a moment later.

An entry costs each follower a turn and an fsync, and the leader a message each way, however little is in it. Members
that no majority needs get all entries of a few milliseconds in one message instead, and hear of a read round only if it
has not been confirmed by then.

This is safe, as any network may delay a message. If a member of the majority is slow or gone, its answer is missed for
that moment only: then the others have been asked, and whoever is ahead takes its place.
"""

from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable
from typing import Final, final

from raft.core.progress import ProgressState
from raft.core.raw_node import RawNode
from raft.core.state import Raft
from raft.types import NO_NODE, Index, NodeId, Role

RACE_TICKS: Final = 50  # for one tick in so many, all are told at once: that shows who is the quickest by now


@final
class Thrift:
    def __init__(self, seconds: float, wake: Callable[[], None]) -> None:
        """seconds: how long members may be left waiting; 0: not at all. `wake` is called when they are over."""
        self._seconds = seconds
        self._wake = wake
        self._timer: TimerHandle | None = None
        self._is_due = False
        self._owed: Index = 0  # who has not been sent the log up to here has waited long enough
        self._round = 0  # of reads, which began with the timer
        self._quickest: list[NodeId] = []
        self._asked: dict[NodeId, int] = {}  # the tick at which each member last asked for its own clients

    def asked(self, node_id: NodeId, tick: int) -> None:
        """Clients of the member wait for what we send it."""
        self._asked[node_id] = tick

    def turn(self, raw: RawNode, tick: int) -> None:
        """Call it before each Ready."""
        r = raw.raft
        if r.role is not Role.LEADER or not self._seconds:
            return
        is_due, self._is_due = self._is_due, False
        if is_due and self._is_missed(r):
            self._owed = r.log.last_index
            raw.defer([])
        elif r.send_due or r.reads_waiting or (is_due and r.read_rounds):
            raw.defer(self._spare(r, tick))
            if r.deferred and self._timer is None:
                self._timer = get_running_loop().call_later(self._seconds, self._on_timer)
                self._round = r.read_round + 1

    def _is_missed(self, r: Raft) -> bool:
        """Whether the others lack entries or a commit, or a read round has waited all the time."""
        if r.read_rounds and r.read_rounds[0].number <= self._round:
            return True
        return any(one not in r.progress or r.progress[one].commit_told < r.log.last_index for one in r.deferred)

    def _spare(self, r: Raft, tick: int) -> list[NodeId]:
        voters, progress = r.configuration.voters, r.progress
        if r.configurations[-1][0] > r.log.commit_index or r.leaving or r.transfer_target != NO_NODE:
            return []  # members change, and with them who is needed
        ranks = [
            (progress[one].match_index, progress[one].echoed_round, one in self._quickest, one)
            for one in voters
            if one != r.node_id
        ]
        ranks.sort(reverse=True)
        self._quickest = [rank[-1] for rank in ranks[: len(voters) // 2]]
        if tick % RACE_TICKS == 0:
            return []
        return [
            one
            for one, peer in progress.items()
            if one not in self._quickest
            and one != r.node_id
            and peer.state is ProgressState.REPLICATE
            and peer.next_index > self._owed
            and tick > self._asked.get(one, -2) + 1
        ]

    def _on_timer(self) -> None:
        self._timer = None
        self._is_due = True
        self._wake()

"""Delay heartbeats whose only purpose is to notify a follower of a new commit index.

Under load the next append carries the same commit index, so the heartbeat would only cost the follower a loop
iteration. Such a heartbeat waits until the local state machine has applied the committed entries. It also waits for
DELAY_SECONDS, so that a client that got its response has time to send the next request. The heartbeat is then sent,
unless an append has made it unnecessary. It never waits longer than a tick. The delay is safe, because Raft tolerates
delayed and lost messages.

If a Ready would hold no other messages, the leader *postpones* it for the same time, so that the heartbeats are usually
not even built.

A follower that has forwarded a proposal or a read is notified immediately, because its clients are waiting.
"""

from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable
from typing import Final, final

from raft.core.progress import ProgressState
from raft.core.state import Raft
from raft.messages import AppendEntries, Heartbeat, Message
from raft.types import NodeId

DELAY_SECONDS: Final = 0.002  # how long a heartbeat is delayed; up to twice as long while new commits keep coming


@final
class CommitNotifier:
    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` is called when `due` may have messages to return."""
        self._wake = wake
        self._is_postponing = False  # the core has a Ready, which can wait for the timer
        self._waiting: dict[NodeId, Message] = {}
        self._forwarded: dict[NodeId, int] = {}  # the tick at which each member last forwarded requests
        self._since = 0  # the tick at which the oldest heartbeat began to wait
        self._is_old = False  # the oldest heartbeat has waited for DELAY_SECONDS
        self._is_new = False  # the timer was already running when the oldest heartbeat was held, so restart it once
        self._timer: TimerHandle | None = None

    def forwarded(self, node_id: NodeId, tick: int) -> None:
        """Record that a member has forwarded requests, so its clients are waiting for the commit."""
        self._forwarded[node_id] = tick
        self._is_old = self._is_old or node_id in self._waiting

    def try_postpone(self, r: Raft, tick: int) -> bool:
        """Start the delay and return True if the leader's next Ready would only notify followers that can wait."""
        if self._is_postponing or self._waiting or r.heartbeat_due:
            return False
        if r.messages or r.messages_after_save or r.read_states or r.reads_waiting:
            return False
        last_index = r.log.last_index
        if r.log.stable_index < last_index:
            return False
        for member, peer in r.progress.items():
            if member == r.node_id or member in r.deferred:
                continue
            has_all_entries = peer.state is ProgressState.REPLICATE and peer.next_index > last_index
            if not has_all_entries or peer.round_sent < r.read_round or tick <= self._forwarded.get(member, -2) + 1:
                return False
        self._begin(tick)
        self._is_postponing = True
        return True

    def hold(self, messages: list[Message], tick: int) -> list[Message]:
        """Return the messages to send now, and hold back the others."""
        now: list[Message] = []
        for message in messages:
            is_notification = isinstance(message, Heartbeat) and message.quiet and not message.stored_index
            if is_notification and tick > self._forwarded.get(message.to, -2) + 1:
                if not self._waiting and not self._is_postponing:
                    self._begin(tick)
                self._waiting[message.to] = message
                continue
            if isinstance(message, (AppendEntries, Heartbeat)):
                self._waiting.pop(message.to, None)
            now.append(message)
        self._is_postponing = False
        return now

    def due(self, applied: bool, tick: int) -> list[Message]:
        """Return the heartbeats that have waited long enough. `applied` is true if the state machine is idle."""
        if not self._waiting or not ((applied and self._is_old) or tick > self._since):
            return []
        messages = list(self._waiting.values())
        self._waiting = {}
        return messages

    @property
    def wait_for_apply(self) -> bool:
        """Whether heartbeats are waiting only for the state machine to become idle."""
        return self._is_old and bool(self._waiting)

    def _begin(self, tick: int) -> None:
        self._since = tick
        self._is_old = False
        self._is_new = True
        if self._timer is None:
            self._start_timer()

    def _start_timer(self) -> None:
        self._is_new = False
        self._timer = get_running_loop().call_later(DELAY_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._waiting and not self._is_postponing:
            return
        if self._is_new:
            self._start_timer()
            return
        self._is_old = True
        self._wake()

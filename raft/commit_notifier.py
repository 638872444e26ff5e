"""Delay heartbeats whose only purpose is to notify a follower of a new commit index.

Under load the next append carries the same commit index, so the heartbeat would only cost the follower a loop
iteration. Such a heartbeat waits until the local state machine has applied the committed entries. It also waits for
DELAY_SECONDS, so that a client that got its response has time to send the next request. The heartbeat is then sent,
unless an append has made it unnecessary. It never waits longer than a tick. The delay is safe, because Raft tolerates
delayed and lost messages.

A follower that has forwarded a proposal or a read is notified immediately, because its clients are waiting.
"""

from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable
from typing import Final, final

from raft.messages import AppendEntries, Heartbeat, Message
from raft.types import NodeId

DELAY_SECONDS: Final = 0.002  # how long a heartbeat is delayed; up to twice as long while new commits keep coming


@final
class CommitNotifier:
    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` is called when `due` may have messages to return."""
        self._wake = wake
        self._waiting: dict[NodeId, Message] = {}
        self._forwarded: dict[NodeId, int] = {}  # the tick at which each member last forwarded requests
        self._last_forwarded = -2  # the latest of those ticks
        self._since = 0  # the tick at which the oldest heartbeat began to wait
        self._is_old = False  # the oldest heartbeat has waited for DELAY_SECONDS
        self._is_new = False  # the timer was already running when the oldest heartbeat was held, so restart it once
        self._timer: TimerHandle | None = None

    def forwarded(self, node_id: NodeId, tick: int) -> None:
        """Record that a member has forwarded requests, so its clients are waiting for the commit."""
        self._forwarded[node_id] = tick
        self._last_forwarded = tick
        self._is_old = self._is_old or node_id in self._waiting

    def has_waiting_follower(self, tick: int) -> bool:
        """Whether some follower must be notified of a commit immediately."""
        return tick <= self._last_forwarded + 1

    def hold(self, messages: list[Message], tick: int, waited_seconds: float = 0.0) -> list[Message]:
        """Return the messages to send now, and hold back the others. `waited_seconds` counts towards their delay."""
        now: list[Message] = []
        for message in messages:
            is_notification = isinstance(message, Heartbeat) and message.quiet and not message.stored_index
            if is_notification and tick > self._forwarded.get(message.to, -2) + 1:
                if not self._waiting:
                    self._begin(tick, waited_seconds)
                self._waiting[message.to] = message
                continue
            if isinstance(message, (AppendEntries, Heartbeat)):
                self._waiting.pop(message.to, None)
            now.append(message)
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

    def _begin(self, tick: int, waited_seconds: float) -> None:
        self._since = tick
        self._is_old = False
        self._is_new = True
        if self._timer is None:
            self._start_timer(DELAY_SECONDS - waited_seconds)

    def _start_timer(self, seconds: float) -> None:
        self._is_new = False
        self._timer = get_running_loop().call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._waiting:
            return
        if self._is_new:
            self._start_timer(DELAY_SECONDS)
            return
        self._is_old = True
        self._wake()

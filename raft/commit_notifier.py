"""CommitNews holds back heartbeats that only tell a follower of a new commit index.

Under load the next append tells the follower the same, and the heartbeat would cost it a turn for nothing. So a
heartbeat waits until our own state machine has applied what was committed, and for NEWS_SECONDS more, in which a
client that was answered may send its next request. If no append has left by then, the heartbeat does. It never
waits longer than a tick. This is safe, as any network may delay a message or lose it.

A follower that has forwarded requests hears of the commit at once, because its clients wait for it.
"""

from asyncio import TimerHandle, get_running_loop
from collections.abc import Callable
from typing import Final, final

from raft.messages import AppendEntries, Heartbeat, Message
from raft.types import NodeId

NEWS_SECONDS: Final = 0.002  # up to twice as long while new commits keep coming


@final
class CommitNews:
    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` is called when `due` may have something."""
        self._wake = wake
        self._waiting: dict[NodeId, Message] = {}
        self._forwarded: dict[NodeId, int] = {}  # the tick at which each member last forwarded requests
        self._since = 0  # the tick at which the oldest began to wait
        self._is_old = False  # the oldest has waited for NEWS_SECONDS
        self._is_new = False  # it began to wait after the timer
        self._timer: TimerHandle | None = None

    def forwarded(self, node_id: NodeId, tick: int) -> None:
        """The member has forwarded requests: its clients wait for the commit."""
        self._forwarded[node_id] = tick

    def hold(self, messages: list[Message], tick: int) -> list[Message]:
        """Returns the messages that leave now, and keeps the others."""
        now: list[Message] = []
        for message in messages:
            is_news = isinstance(message, Heartbeat) and message.quiet
            if is_news and tick > self._forwarded.get(message.to, -2) + 1:
                if not self._waiting:
                    self._begin(tick)
                self._waiting[message.to] = message
                continue
            if isinstance(message, AppendEntries | Heartbeat):
                self._waiting.pop(message.to, None)
            now.append(message)
        return now

    def due(self, applied: bool, tick: int) -> list[Message]:
        """What has waited long enough. `applied`: our own state machine has nothing left to do."""
        if not self._waiting or not ((applied and self._is_old) or tick > self._since):
            return []
        messages, self._waiting = list(self._waiting.values()), {}
        return messages

    @property
    def wait_for_apply(self) -> bool:
        """Whether heartbeats leave as soon as our own state machine has nothing left to do."""
        return self._is_old and bool(self._waiting)

    def _begin(self, tick: int) -> None:
        self._since = tick
        self._is_old = False
        self._is_new = True
        if self._timer is None:
            self._start_timer()

    def _start_timer(self) -> None:
        self._is_new = False
        self._timer = get_running_loop().call_later(NEWS_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._waiting:
            return
        if self._is_new:
            self._start_timer()
            return
        self._is_old = True
        self._wake()

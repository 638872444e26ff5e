"""Apply committed entries to the state machine, which may be slower than the log.

A long apply must not delay heartbeats and acknowledgements, so it runs in its own task behind a queue. The core bounds
the queue: it delivers at most Config.apply_bytes_max beyond what `RawNode.applied` has reported, and reads the rest
from the log once the state machine has caught up.

Applying one small entry costs nearly as much as applying ten. If no client is waiting for them, entries that arrive in
quick succession are therefore batched for a moment. The first entry after an idle period never waits.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from raft.core.raw_node import RawNode
from raft.failpoints import fail_async
from raft.fitness.meters import Stopwatch
from raft.state_machine import StateMachine
from raft.turns import Sleeper, Turns
from raft.types import Entry, Index
from raft.waiters import AppliedWaiters

GATHERED_BYTES_MAX: Final = 8 * 1024


class CommittedQueue:
    """Committed entries that wait to be applied. The driver adds entries, and the apply task takes them all at once."""

    def __init__(self, gather_seconds: float, turns: Turns | None = None) -> None:
        self._gather_seconds = gather_seconds
        self._is_gathering = False
        self._next_hand_over = float("-inf")  # on the event loop's clock
        self.bytes_ahead = 0  # the size of the entries that are not applied yet
        self._entries_ahead = 0
        self._entries: list[Entry] = []
        self._sleeper = Sleeper(turns or Turns())
        self._closed = False

    def put(self, entries: list[Entry], is_awaited: bool) -> None:
        self._entries += entries
        self.bytes_ahead += _size(entries)
        self._entries_ahead += len(entries)
        if is_awaited or not self._gather_seconds or self.bytes_ahead > GATHERED_BYTES_MAX:
            self.hurry()
        elif not self._is_gathering:
            self._gather()

    def _gather(self) -> None:
        """Hand the entries over, but no sooner than `gather_seconds` after the last ones."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        due = max(now, self._next_hand_over)
        self._next_hand_over = due + self._gather_seconds
        if due == now:
            self.hurry()
        else:
            self._is_gathering = True
            loop.call_at(due, self._hand_over)

    def _hand_over(self) -> None:
        self._is_gathering = False
        self.hurry()

    async def take(self) -> list[Entry]:
        """Wait for entries and return all of them, or [] once the queue is closed."""
        while not self._entries and not self._closed:
            self._sleeper.has_work = False
            await self._sleeper
        if self._closed:
            return []
        entries = self._entries
        self._entries = []
        return entries

    def done(self, entries: list[Entry]) -> None:
        """Record that these entries have been applied."""
        self.bytes_ahead -= _size(entries)
        self._entries_ahead -= len(entries)

    @property
    def idle(self) -> bool:
        """Whether everything is applied."""
        return self._entries_ahead == 0

    def close(self) -> None:
        """Make `take` return []."""
        self._closed = True
        self.hurry()

    def hurry(self) -> None:
        """Make `take` return the queued entries now."""
        self._sleeper.wake()


@final
class Applier:
    """Passes queued entries to the state machine, and wakes the callers that wait for an index to be applied."""

    def __init__(self, state_machine: StateMachine, gather_seconds: float, stopwatch: Stopwatch, turns: Turns) -> None:
        self.queue = CommittedQueue(gather_seconds, turns)
        self.waiters = AppliedWaiters()
        self.index: Index = 0  # the last applied index
        # Until this tick, assume that local clients are waiting, and apply entries without a batching delay.
        self.awaited_until = -1
        self._state_machine = state_machine
        self._stopwatch = stopwatch

    async def run(self, raw: RawNode, on_applied: Callable[[RawNode], None]) -> None:
        """Apply entries until the queue is closed. Raises whatever the state machine raises."""
        while entries := await self.queue.take():
            self._stopwatch.start()
            await fail_async("raftBeforeApply")
            await self._state_machine.apply(entries)
            await fail_async("raftAfterApply")
            self._stopwatch.stop()
            self.queue.done(entries)
            self.index = self._state_machine.applied_index
            last = entries[-1].index
            assert self.index >= last, f"the state machine is at {self.index} after applying {last}"
            self.waiters.resolve(self.index)
            raw.applied(self.index)
            on_applied(raw)


def _size(entries: list[Entry]) -> int:
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size

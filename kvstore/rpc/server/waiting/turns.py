"""Decides which waiting call is next. Users take turns, and so do the connections of each user.

This is fair queueing (Demers, Keshav and Shenker): each gets the same weight, so one large request uses up the turns of
many small ones.
"""

import heapq
import math
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Final, Protocol, final

from kvstore.rpc.server.base import Call

WAITED_SHARE_MIN: Final = 0.25  # of its time, before a call counts as too late, so that new calls always get in


@final
class Waiter:
    __slots__ = ("call", "deadline", "method", "peer", "since", "user", "weight")

    def __init__(self, call: Call, method: str, user: str, weight: int, now: float) -> None:
        self.call = call
        self.method = method  # the name of its lane
        self.user = user
        self.peer = call.peer  # a call forgets its peer when it is cancelled
        self.weight = weight
        self.since = now
        time_remaining = call.time_remaining
        self.deadline = math.inf if time_remaining is None else now + time_remaining

    def waits_in_vain(self, now: float, needed_seconds: float) -> bool:
        """Whether the caller has gone, or is about to. Unlike a timeout, a refusal says that nothing was applied."""
        has_waited = now - self.since > WAITED_SHARE_MIN * (self.deadline - self.since)
        is_too_late = has_waited and self.deadline - now < needed_seconds
        return is_too_late or self.call.cancelled


def in_batches(waiters: list[Waiter]) -> list[list[Waiter]]:
    """Group the calls into few batches of one method each, which keep the order of each connection's calls."""
    batches: list[list[Waiter]] = []
    last_of_method: dict[str, int] = {}  # both hold indexes of `batches`
    last_of_peer: dict[str, int] = {}
    for waiter in waiters:
        peer = waiter.peer
        index = last_of_method.get(waiter.method)
        if index is None or index < last_of_peer.get(peer, 0):
            index = len(batches)
            batches.append([])
        batches[index].append(waiter)
        last_of_method[waiter.method] = index
        last_of_peer[peer] = index
    return batches


# Returns whether a call that has left its line is to be served. If not, the line's next call gets the same turn.
Screen = Callable[[Waiter], bool]


Line = deque[Waiter]  # the waiting calls of one connection, oldest first


@final
class LineHead:
    """A line as one lane sees it: the calls at its head, up to the first one of another lane."""

    def __init__(self, method: str) -> None:
        self.line = Line()
        self._method = method

    def __bool__(self) -> bool:
        return bool(self.line) and self.line[0].method == self._method

    def take(self, screen: Screen) -> Waiter | None:
        while self:
            waiter = self.line.popleft()
            if screen(waiter):
                return waiter
        return None


class _Queue(Protocol):
    def __bool__(self) -> bool: ...
    def take(self, screen: Screen) -> Waiter | None: ...


@final
class Turns[Queue: _Queue]:
    """Named queues that take turns. A queue is forgotten when its turn finds or leaves it empty."""

    def __init__(self, new_queue: Callable[[], Queue]) -> None:
        self.queues: dict[str, Queue] = {}
        self._new_queue = new_queue
        self._share = 0.0  # the weight that a queue would have got if it had always been waiting
        self._due: list[tuple[float, int, str]] = []  # a heap of the share at which each queue has its next turn
        self._tiebreakers = count()

    def __bool__(self) -> bool:
        return bool(self.queues)

    def join(self, name: str, weight: int) -> Queue:
        """Return the queue to which a call of this weight is to be added."""
        if name not in self.queues:
            self.queues[name] = self._new_queue()
            heapq.heappush(self._due, (self._share + weight, next(self._tiebreakers), name))
        return self.queues[name]

    def take(self, screen: Screen) -> Waiter | None:
        while self._due:
            due, _, name = heapq.heappop(self._due)
            queue = self.queues[name]
            waiter = queue.take(screen)
            if waiter is None:
                del self.queues[name]
                continue

            # The share stays within this turn, or newcomers would drift ahead of the others or behind them.
            share = self._share + waiter.weight / len(self.queues)
            self._share = min(max(share, due - waiter.weight), due)
            if queue:
                heapq.heappush(self._due, (due + waiter.weight, next(self._tiebreakers), name))
            else:
                del self.queues[name]
            return waiter
        return None

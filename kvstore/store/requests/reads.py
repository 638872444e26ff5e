"""The read barrier, which signals when a read of the local state is linearizable (ReadIndex, Raft thesis 6.4).

A read waits for one round: the leader reports its commit index, a quorum confirms its leadership by responding to
messages sent after the query, and this member applies up to that index. A round is valid only for reads that arrived
before it began. On a fast network, all reads that arrive meanwhile share the next round, which begins when the last is
complete. If the round trip is long, the next round begins at once (raft/round_trip.py). In both cases it lingers for
clients that are about to read again (linger.py).

Without a quorum a round stays in flight. Its callers get an error at their deadline; later callers queue behind it and
are served as soon as there is a quorum again.

Each round also bounds the staleness of the local state, which contains every write that was acknowledged before the
round's last read arrived. So a read with bounded staleness often needs no round, on any member, and its bound holds
regardless of the network and of other members' clocks.
"""

from asyncio import get_running_loop
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, final

from kvstore.common.failpoints import fail_async
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS, KvError
from kvstore.store.requests.linger import BatchLinger
from raft.errors import Stopped
from raft.round_trip import in_flight_max
from raft.types import Index

SLOW_SECONDS: Final = 0.5  # a round that takes longer is counted as slow; etcd retries after this time
WAITING_MAX: Final = 20_000  # maximum number of waiting callers; a batch of reads counts as one

Done = Callable[[KvError | None], None]
Caller = tuple[float, Done]  # (the time of its arrival, its callback); a plain tuple is cheapest for every read


class IndexReader(Protocol):
    """The part of a raft.Node that the barrier uses."""

    @property
    def round_trip(self) -> float: ...
    async def read_index(self) -> Index: ...
    async def wait_applied(self, index: Index) -> None: ...


@final
class ReadBarrier:
    def __init__(
        self,
        node: IndexReader,
        timeout: float,
        timeout_error: Callable[[float], KvError],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """Create it on the event loop. spawn: runs a round as a background task."""
        self._node = node
        self._spawn = spawn
        self._timeout = timeout  # in seconds; the same for all callers, so the oldest times out first
        self._timeout_error = timeout_error
        self._linger = BatchLinger(get_running_loop().call_later, self._maybe_begin_round)

        # The callers that wait for the next round, oldest first. One caller may stand for several reads.
        self._next_callers: deque[Caller] = deque()
        self._next_read_count = 0
        self._rounds: dict[int, deque[Caller]] = {}  # the callers of each round in flight, by its number
        self._last_round = 0  # the number of the newest round
        self._caller_count = 0  # of all rounds, including the next
        self._complete_until = float("-inf")  # the store has every write that was acknowledged before this time

        self._is_started = False
        self._is_stopped = False
        self._is_round_spawned = False  # the next round's task exists, but is not running yet
        self.failed = 0  # callers that timed out
        self.slow = 0  # rounds that took longer than SLOW_SECONDS

    def start(self) -> None:
        """Begin to serve reads. The node must be running."""
        self._is_started = True
        self._maybe_begin_round()

    def add(self, done: Done, now: float, reads: int = 1) -> None:
        """Call `done` exactly once: with None when these reads may be served, or with an error."""
        if self._is_stopped:
            done(STOPPED)
        elif self._caller_count >= WAITING_MAX:
            done(TOO_MANY_REQUESTS)
        else:
            self._next_callers.append((now, done))
            self._caller_count += 1
            self._next_read_count += reads
            self._maybe_begin_round()

    def staleness(self, now: float) -> float:
        """Return an upper bound, in seconds, on how stale the local state is."""
        return now - self._complete_until

    def _maybe_begin_round(self) -> None:
        """Start a round for the waiting callers, unless too many rounds are in flight or the batch is lingering."""
        if not self._next_callers or self._linger.should_wait(self._next_read_count):
            return
        if not self._is_started or self._is_round_spawned:
            return
        if len(self._rounds) < in_flight_max(self._node.round_trip):
            self._is_round_spawned = True
            self._spawn(self._run_round())

    async def _run_round(self) -> None:
        """Run one round for all callers that are waiting when this task starts."""
        self._is_round_spawned = False
        if not self._next_callers:  # the callers have timed out, or the barrier has stopped
            return

        # Take the waiting callers. Those that arrive from now on need another round.
        self._last_round += 1
        number = self._last_round
        reads = self._next_read_count
        last_arrival, _done = self._next_callers[-1]
        self._rounds[number] = self._next_callers
        self._next_callers = deque()
        self._next_read_count = 0

        loop = get_running_loop()
        began = loop.time()
        try:
            await fail_async("readBeforeRound")
            index = await self._node.read_index()
            await self._node.wait_applied(index)
            await fail_async("readAfterRound")
        except Stopped:
            self.stop()
            return

        self._complete_until = max(self._complete_until, last_arrival)  # rounds may complete out of order
        if loop.time() - began >= SLOW_SECONDS:
            self.slow += 1
        self._complete_round(number, reads)

    def _complete_round(self, number: int, reads: int) -> None:
        """Let the callers of a confirmed round read, and go on to the next round."""
        confirmed = self._rounds.pop(number)
        self._caller_count -= len(confirmed)
        for _, done in confirmed:
            done(None)

        is_pipelining = in_flight_max(self._node.round_trip) > 1
        self._linger.answered(reads, self._next_read_count, is_pipelining)
        self._maybe_begin_round()

    def expire(self, now: float) -> None:
        """Fail the callers that have waited for the whole timeout."""
        for waiting in (*self._rounds.values(), self._next_callers):
            while waiting:
                since, done = waiting[0]
                if now - since < self._timeout:
                    break
                waiting.popleft()
                self._caller_count -= 1
                self.failed += 1
                done(self._timeout_error(since))

    def stop(self) -> None:
        self._is_stopped = True
        for waiting in (*self._rounds.values(), self._next_callers):
            while waiting:
                _, done = waiting.popleft()
                done(STOPPED)

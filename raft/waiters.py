"""The callers that wait for a read round, or for an index to be applied.

Each of them is a future that is resolved once, and removed when the caller gives up, so a timeout leaves nothing
behind.
"""

import asyncio

from raft.core.raw_node import Status
from raft.errors import Stopped
from raft.types import NO_NODE, Index, NodeId, ReadState

IndexFuture = asyncio.Future[Index]


class ReadWaiters:
    """Callers of Node.read_index, grouped into rounds (thesis 6.4).

    Callers that arrive during a round share the next one, because a round proves leadership only for reads that arrived
    before it began. That next round waits for the one in flight, unless the round trip is long. A round without a
    response, due to lost messages or a leader change, is retried under a new context. Contexts increase, and a response
    also confirms older ones.
    """

    def __init__(self) -> None:
        self._arrived: dict[IndexFuture, None] = {}  # callers that are not in a round yet; a dict keeps their order
        self._asked: dict[IndexFuture, int] = {}  # the context of the first round that each caller joined
        self._asked_tick = 0  # the tick at which the newest round began

    def __len__(self) -> int:
        return len(self._arrived) + len(self._asked)

    async def wait(self) -> Index:
        future: IndexFuture = asyncio.get_running_loop().create_future()
        self._arrived[future] = None
        try:
            return await future
        finally:
            self._arrived.pop(future, None)
            self._asked.pop(future, None)

    def wants_round(self, tick: int, retry_ticks: int, may_overlap: bool = False) -> bool:
        """Whether a read round should begin now. With `may_overlap`, it need not wait for the rounds in flight."""
        if self._arrived and (may_overlap or not self._asked):
            return True
        return bool(self._asked) and tick - self._asked_tick >= retry_ticks

    def began(self, context: int, tick: int) -> None:
        """Record that the round `context` has begun, and add to it all callers that are not in a round yet."""
        for future in self._arrived:
            self._asked[future] = context
        self._arrived = {}
        self._asked_tick = tick

    def resolve(self, reads: list[ReadState]) -> None:
        """Resolve the callers that joined a confirmed round or an older one."""
        for read in reads:
            for future in [future for future, joined in self._asked.items() if joined <= read.context]:
                del self._asked[future]
                if not future.done():
                    future.set_result(read.index)

    def fail(self, error: Stopped) -> None:
        for future in [*self._arrived, *self._asked]:
            if not future.done():
                future.set_exception(error)


class AppliedWaiters:
    """The callers of Node.wait_applied, grouped by index, since many of them wait for the same index."""

    def __init__(self) -> None:
        self._by_index: dict[Index, dict[IndexFuture, None]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._by_index.values()))

    async def wait(self, index: Index) -> None:
        future: IndexFuture = asyncio.get_running_loop().create_future()
        self._by_index.setdefault(index, {})[future] = None
        try:
            await future
        finally:
            waiting = self._by_index.get(index)
            if waiting is not None:
                waiting.pop(future, None)
                if not waiting:
                    del self._by_index[index]

    def resolve(self, applied: Index) -> None:
        if not self._by_index:
            return
        for index in [index for index in self._by_index if index <= applied]:
            for future in self._by_index.pop(index):
                if not future.done():
                    future.set_result(applied)

    def fail(self, error: Stopped) -> None:
        for waiting in self._by_index.values():
            for future in waiting:
                if not future.done():
                    future.set_exception(error)


class LeaderWatch:
    """A Node.on_change listener that sets `changed` when another node becomes the leader."""

    def __init__(self, node_id: NodeId) -> None:
        self.changed = asyncio.Event()
        self._node_id = node_id

    def __call__(self, status: Status) -> None:
        if status.leader_id not in {NO_NODE, self._node_id}:
            self.changed.set()

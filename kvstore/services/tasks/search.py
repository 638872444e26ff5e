"""Reads the index of tasks (state/tasks/ledger/index.py) as it was at one moment.

A row of the index has only a key:

    STATE SELECTION QUEUE 0x00   INVERTED_TIME ID
    '------ the series ------'   '-- position --'

A *selection* is a filter, such as all tasks or those with one name. Within a series, the newest task comes first, so a
list is a merge of several series by position. Tasks that may be pruned are stored under their state plus PRUNABLE.
Running tasks have no rows, and are taken from the ledger in memory.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from heapq import heapify, heappop, heapreplace
from typing import Final, final

from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import BLOCKED, CANCELLED, DELAYED, DONE, FAILED, RUNNING, WAITING
from kvstore.server.replica import Replica
from kvstore.state.tasks.ledger import index
from kvstore.state.tasks.timer_rows import NEVER

_STORED_STATES: Final = (
    WAITING,
    DELAYED,
    DONE,
    FAILED,
    CANCELLED,
    BLOCKED,
    DONE + index.PRUNABLE,
    CANCELLED + index.PRUNABLE,
)
_QUEUE_AT: Final = len(schema.TASK + index.series(DONE, index.ALL, "")) - 1  # where a row's queue begins
_ANY_STATE: Final = 0
_ANY_QUEUE: Final = ""
_UNKNOWN_COUNT: Final = NEVER  # more rows than any series has
_NO_SERIES: Final = b""  # in place of the series of a running task
_READ_AHEAD: Final = 32  # rows of a series that are read with one seek
END: Final = b"\xff"  # sorts after every position


@final
class Search:
    """The tasks of one queue or of all queues, in one state or in all states."""

    def __init__(self, replica: Replica, queue: str, state: int) -> None:
        ledger = replica.tasks.ledger
        self._view = replica.store.view()
        self._queue = queue
        self._budget = self._view.budget()
        self._states = [stored for stored in _STORED_STATES if state in (_ANY_STATE, stored % index.PRUNABLE)]
        self._running = list(ledger.running.values()) if state in (_ANY_STATE, RUNNING) else []

        # A queue that has drained leaves many deleted rows behind. Its counts tell when to stop looking for rows.
        self._counts: dict[int, dict[str, int]] = {WAITING: {}, DELAYED: {}}
        names = ledger.queues.keys() & {queue} if queue else ledger.queues.keys()
        for name in names:
            row = ledger.queues[name].row
            if row.waiting:
                self._counts[WAITING][name] = row.waiting
            if row.delayed:
                self._counts[DELAYED][name] = row.delayed

    def close(self) -> None:
        self._view.close()

    def _first_row(self, low: bytes, high: bytes) -> bytes | None:
        return self._view.scan(low, high).first()

    def _next_rows(self, low: bytes, high: bytes, rows_left: int) -> list[bytes]:
        """Read ahead in a series that has at most `rows_left` more rows. They are returned in reverse, for `pop`."""
        if not rows_left:
            return []
        if rows_left > 1:
            rows = self._view.scan(low, high).keys(min(rows_left - 1, _READ_AHEAD))
            return rows[::-1]
        row = self._first_row(low, high)
        return [] if row is None else [row]

    def stored_series(self, head: bytes) -> Iterator[tuple[bytes, str, bytes]]:
        """Yield each series whose rows begin with `head`: its prefix, its queue, and its newest position."""
        low = schema.TASK + head
        high = schema.after(schema.TASK + head)
        while (row := self._first_row(low, high)) is not None:
            separator = row.index(b"\0", _QUEUE_AT)
            queue = row[_QUEUE_AT:separator].decode()
            yield row[: separator + 1], queue, row[separator + 1 :]
            low = row[:separator] + b"\x01"  # skips the rest of the series

    def _series(self, selected: bytes) -> Iterator[tuple[bytes, str, int]]:
        """Yield the series to read: its prefix, its queue, and the greatest number of rows that it can have."""
        for state in self._states:
            if state in self._counts:
                for queue, count in self._counts[state].items():
                    yield schema.TASK + index.series(state, selected, queue), queue, count
            elif self._queue != _ANY_QUEUE:
                yield schema.TASK + index.series(state, selected, self._queue), self._queue, _UNKNOWN_COUNT
            else:
                for series, queue, _ in self.stored_series(index.state_rows(state) + selected):
                    yield series, queue, _UNKNOWN_COUNT

    async def _running_positions(self, selected: bytes, may_read: Callable[[str], bool]) -> list[bytes]:
        positions = []
        for delivery in self._running:
            is_selected = self._queue in (_ANY_QUEUE, delivery.queue) and selected in index.selections(delivery.listing)
            if is_selected and may_read(delivery.queue):
                positions.append(index.position(delivery.listing, delivery.item))
            await self._budget.pause_if_spent()
        return positions

    async def newest_first(
        self, selected: bytes, low: bytes, high: bytes, may_read: Callable[[str], bool]
    ) -> AsyncIterator[bytes]:
        """Yield the positions in [low, high) of a selection's tasks. It costs at least a seek for each series."""
        # The heap has (next position, prefix, most rows left) for each series. A running task is a series of one.
        running = await self._running_positions(selected, may_read)
        heap = [(position, _NO_SERIES, 1) for position in running if low <= position < high]
        for series, queue, count in self._series(selected):
            if may_read(queue):
                row = self._first_row(series + low, series + high)
                if row is not None:
                    heap.append((row.removeprefix(series), series, count))
            await self._budget.pause_if_spent()
        heapify(heap)

        ahead: dict[bytes, list[bytes]] = {}  # by series: the rows that have been read ahead
        while heap:
            position, series, count = heap[0]
            yield position
            if not ahead.get(series):
                ahead[series] = self._next_rows(series + position + b"\0", series + high, count - 1)
            if ahead[series]:
                next_position = ahead[series].pop().removeprefix(series)
                heapreplace(heap, (next_position, series, count - 1))
            else:
                heappop(heap)
            await self._budget.pause_if_spent()

    async def ids(self, count_max: int, may_read: Callable[[str], bool]) -> list[str] | None:
        """Return the ids of all tasks in id order, or None if there are more than `count_max`."""
        positions = await self._running_positions(index.ALL, may_read)
        for series, queue, count in self._series(index.ALL):
            if may_read(queue) and len(positions) <= count_max:
                limit = min(count, count_max + 1 - len(positions))
                rows = self._view.scan(series, series + END).keys(limit)
                positions += [row.removeprefix(series) for row in rows]
            await self._budget.pause_if_spent()
        if len(positions) > count_max:
            return None
        return sorted(map(id_at, positions))


def id_at(position: bytes) -> str:
    return position[index.TIME.size :].decode()


@asynccontextmanager
async def search(replica: Replica, queue: str = _ANY_QUEUE, state: int = _ANY_STATE) -> AsyncIterator[Search]:
    """Begin a search between two write groups, when the ledger in memory agrees with the store."""
    begun: asyncio.Future[Search] = asyncio.get_running_loop().create_future()

    def begin() -> None:
        if not begun.cancelled():
            begun.set_result(Search(replica, queue, state))

    replica.tasks.when_committed(begin)
    with closing(await begun) as started:
        yield started

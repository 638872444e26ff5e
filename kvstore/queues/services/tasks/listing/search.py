"""Reads the index of tasks (state/tasks/ledger/index.py) as it was at one moment.

A row of the index has only a key:

    STATE SELECTION QUEUE 0x00   INVERTED_TIME ID
    '------ the series ------'   '-- position --'

A *selection* is a filter, such as all tasks or those with one name. So one series has, for example, the failed tasks
with the name "send" in the queue "mail". Within a series, the newest task comes first. To list all tasks with that
name, the series of each state and each queue are merged by position.

Finished tasks that may be pruned are stored under the number of their state plus PRUNABLE or SPARED. Running tasks have
no rows, and are taken from the *ledger*, which is the state of the queues in memory.

A queue that has drained leaves many deleted rows behind, and looking for a row among them is slow. So where the ledger
knows how many tasks a queue has, a read counts the rows, and stops at the last one.
"""

import asyncio
import heapq
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import BLOCKED, CANCELLED, DELAYED, DONE, FAILED, RUNNING, WAITING
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema

# The state of a task, by the number under which the index stores it.
_STORED_STATES: Final[dict[int, int]] = {
    WAITING: WAITING,
    DELAYED: DELAYED,
    DONE: DONE,
    FAILED: FAILED,
    CANCELLED: CANCELLED,
    BLOCKED: BLOCKED,
    DONE + index.PRUNABLE: DONE,
    CANCELLED + index.PRUNABLE: CANCELLED,
    DONE + index.SPARED: DONE,
    CANCELLED + index.SPARED: CANCELLED,
}
# The fields before the queue have a fixed size, so any series with an empty queue name shows where the queue begins.
_QUEUE_START: Final = len(schema.TASK + index.series(DONE, index.ALL, "")) - len(b"\0")
_ANY_STATE: Final = 0
_ANY_QUEUE: Final = ""
_UNKNOWN_COUNT: Final = sys.maxsize  # more rows than any series has
_READ_AHEAD: Final = 32  # rows of a series that are read with one seek
END: Final = b"\xff"  # sorts after every position


class _Series(NamedTuple):
    prefix: bytes  # the common prefix of the series' rows
    queue: str
    rows_max: int  # an upper bound on the number of its rows


class SeriesHead(NamedTuple):
    """The first row of a series."""

    prefix: bytes
    queue: str
    position: bytes


def _series(stored_state: int, selection: bytes, queue: str, rows_max: int) -> _Series:
    return _Series(schema.TASK + index.series(stored_state, selection, queue), queue, rows_max)


def _parse_row(row: bytes) -> SeriesHead:
    queue_end = row.index(b"\0", _QUEUE_START)
    position_start = queue_end + 1
    queue = row[_QUEUE_START:queue_end].decode()
    return SeriesHead(prefix=row[:position_start], queue=queue, position=row[position_start:])


@final
class Search:
    """The tasks of one queue or of all queues, in one state or in all states."""

    def __init__(self, replica: Replica, tasks: Tasks, queue: str, state: int) -> None:
        ledger = tasks.ledger
        self._view = replica.store.view()
        self._queue = queue
        self._budget = self._view.budget()
        self._stored_states = [
            stored for stored, task_state in _STORED_STATES.items() if state in (_ANY_STATE, task_state)
        ]
        self._running_attempts = list(ledger.running.values()) if state in (_ANY_STATE, RUNNING) else []
        self._counts_by_state = _known_counts(ledger, queue)

    def close(self) -> None:
        self._view.close()

    def _first_row(self, start_row: bytes, end_row: bytes) -> bytes | None:
        return self._view.scan(start_row, end_row).first()

    def stored_series(self, common_prefix: bytes) -> Iterator[SeriesHead]:
        """Yield the head of each series whose rows begin with `common_prefix`."""
        start_row = schema.TASK + common_prefix
        end_row = schema.after(start_row)
        while (row := self._first_row(start_row, end_row)) is not None:
            head = _parse_row(row)
            yield head
            start_row = schema.after(head.prefix)  # skips the rest of the series

    def _series_to_read(self, selection: bytes) -> Iterator[_Series]:
        """Yield a series for each stored state and queue."""
        for stored_state in self._stored_states:
            if stored_state in self._counts_by_state:  # the ledger knows which queues have such tasks
                for queue, count in self._counts_by_state[stored_state].items():
                    yield _series(stored_state, selection, queue, count)
            elif self._queue != _ANY_QUEUE:  # the request names the queue
                yield _series(stored_state, selection, self._queue, _UNKNOWN_COUNT)
            else:  # the queues must be discovered in the index
                for head in self.stored_series(index.state_rows(stored_state) + selection):
                    yield _Series(head.prefix, head.queue, _UNKNOWN_COUNT)

    async def _running_positions(self, selection: bytes, may_read: Callable[[str], bool]) -> list[bytes]:
        positions = []
        for attempt in self._running_attempts:
            if self._queue in (_ANY_QUEUE, attempt.queue):
                task_id = attempt.task_id
                index_fields = attempt.listing  # encodes the task's submission time and its selections
                if selection in index.selections(index_fields) and may_read(attempt.queue):
                    positions.append(index.position(index_fields, task_id))
            await self._budget.pause_if_spent()
        return positions

    async def newest_first(
        self, selection: bytes, low: bytes, high: bytes, may_read: Callable[[str], bool]
    ) -> AsyncIterator[bytes]:
        """Yield the positions in [low, high) of a selection's tasks. It costs at least a seek for each series."""
        running = await self._running_positions(selection, may_read)
        sources = [_lazily_sorted([position for position in running if low <= position < high])]
        for series in self._series_to_read(selection):
            if may_read(series.queue):
                first_row = self._first_row(series.prefix + low, series.prefix + high)
                if first_row is not None:
                    sources.append(self._positions(series, first_row, high))
            await self._budget.pause_if_spent()

        for position in heapq.merge(*sources):
            yield position
            await self._budget.pause_if_spent()

    def _positions(self, series: _Series, first_row: bytes, high: bytes) -> Iterator[bytes]:
        """Yield the positions of one series, from its row `first_row` up to the position `high`."""
        rows = [first_row]
        rows_left = series.rows_max
        while rows:
            for row in rows:
                yield row.removeprefix(series.prefix)
            rows_left -= len(rows)
            if not rows_left:  # only deleted rows can follow
                return
            rows = self._read_ahead(rows[-1] + b"\0", series.prefix + high, rows_left)

    def _read_ahead(self, start_row: bytes, end_row: bytes, rows_left: int) -> list[bytes]:
        """Read the next rows of a series. Its last row is read alone, so as not to run into deleted rows after it."""
        if rows_left > 1:
            return self._view.scan(start_row, end_row).keys(min(rows_left - 1, _READ_AHEAD))
        last_row = self._first_row(start_row, end_row)
        return [] if last_row is None else [last_row]

    async def ids(self, count_max: int, may_read: Callable[[str], bool]) -> list[str] | None:
        """Return the ids of all tasks in id order, or None if there are more than `count_max`."""
        positions = await self._running_positions(index.ALL, may_read)
        for series in self._series_to_read(index.ALL):
            if may_read(series.queue) and len(positions) <= count_max:
                enough_to_exceed = count_max + 1 - len(positions)
                scan = self._view.scan(series.prefix, series.prefix + END)
                rows = scan.keys(min(series.rows_max, enough_to_exceed))
                positions += [row.removeprefix(series.prefix) for row in rows]
            await self._budget.pause_if_spent()
        if len(positions) > count_max:
            return None
        return sorted(map(id_at, positions))


def _known_counts(ledger: Ledger, queue: str) -> dict[int, dict[str, int]]:
    """Return the numbers of waiting and of delayed tasks, by state and queue. Counts of 0 are left out."""
    waiting: dict[str, int] = {}
    delayed: dict[str, int] = {}
    names = list(ledger.queues) if queue == _ANY_QUEUE else [queue]
    for name in names:
        if name not in ledger.queues:
            continue
        if count := ledger.queues[name].waiting_count:
            waiting[name] = count
        if count := ledger.queues[name].row.delayed:
            delayed[name] = count
    return {WAITING: waiting, DELAYED: delayed}


def _lazily_sorted(positions: list[bytes]) -> Iterator[bytes]:
    """Yield the positions in order. A page needs only the first few, so sorting all would waste time."""
    heapq.heapify(positions)
    while positions:
        yield heapq.heappop(positions)


def id_at(position: bytes) -> str:
    return position[index.TIME.size :].decode()


@asynccontextmanager
async def search(
    replica: Replica, tasks: Tasks, queue: str = _ANY_QUEUE, state: int = _ANY_STATE
) -> AsyncIterator[Search]:
    """Begin a search between two commits of the store, when the ledger in memory agrees with the store."""
    begun: asyncio.Future[Search] = asyncio.get_running_loop().create_future()

    def begin() -> None:
        if not begun.cancelled():
            begun.set_result(Search(replica, tasks, queue, state))

    tasks.when_committed(begin)
    with closing(await begun) as started:
        yield started

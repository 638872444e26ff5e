"""Counters for each queue, which quotas and limits sum up by prefixes of queue names. From levels.TASK_INDEX on.

For example, after `add("shop/mail", 500)` and `add("shop/pay", 200)`, `under(b"shop/")` is 700.

There are three tables. A row's key is the table's letter and a queue's name. Its value has two 64-bit integers: the
amount that the queue stores, and the part of that amount that pruning could free. Only the first table uses the latter.
"""

from struct import Struct
from typing import Final, final

from kvstore.queues.state.tasks.ledger.storage import Rows, all_rows

_USAGE: Final = b"v"  # the bytes of tasks with their results, errors and journals, of schedules, and of staged groups
FINISHED: Final = b"F"  # the bytes of completed and cancelled tasks
SCHEDULE_COUNTS: Final = b"V"  # the number of schedules
_AMOUNTS: Final = Struct(">qq")
# The cache of sums by prefix is emptied when it reaches this size. That drops the sums for quotas that were removed.
_SUMS_MAX: Final = 4096


@final
class _Sum:
    """The amounts of all queues under one prefix."""

    def __init__(self) -> None:
        self.stored = 0
        self.prunable = 0


@final
class Usage:
    """One table, whose amounts are bytes or schedules. It is kept in memory, and `flush` writes its changes."""

    def __init__(self, rows: Rows, table: bytes = _USAGE) -> None:
        self._rows = rows
        self._table = table
        self.stored: dict[str, int] = {}  # by queue; queues that store nothing are absent
        self.prunable: dict[str, int] = {}
        self.changed: set[str] = set()  # the queues whose rows `flush` must write
        self._sums: dict[bytes, _Sum] = {}  # by prefix; cached on first use, and then kept current by `add`
        self._prefix_lengths: set[int] = set()  # the lengths of the prefixes in `_sums`
        for row, value in all_rows(rows, table):
            queue = row.removeprefix(table).decode()
            self.stored[queue], self.prunable[queue] = _AMOUNTS.unpack(value)

    def add(self, queue: str, amount: int, prunable: int = 0) -> None:
        self.stored[queue] = self.stored.get(queue, 0) + amount
        self.prunable[queue] = self.prunable.get(queue, 0) + prunable
        self.changed.add(queue)
        # Update the cached sum of each prefix of this queue's name.
        if self._sums:
            name = queue.encode()
            for length in self._prefix_lengths:
                if length <= len(name) and name[:length] in self._sums:
                    cached = self._sums[name[:length]]
                    cached.stored += amount
                    cached.prunable += prunable

    def under(self, prefix: bytes) -> int:
        """Return the amount that is stored in all queues whose names begin with `prefix`."""
        return self._sum(prefix).stored

    def prunable_under(self, prefix: bytes) -> int:
        return self._sum(prefix).prunable

    def _sum(self, prefix: bytes) -> _Sum:
        if prefix in self._sums:
            return self._sums[prefix]
        if len(self._sums) == _SUMS_MAX:
            self._sums.clear()
            self._prefix_lengths.clear()

        total = _Sum()
        for queue, stored in self.stored.items():
            if queue.encode().startswith(prefix):
                total.stored += stored
                total.prunable += self.prunable[queue]
        self._sums[prefix] = total
        self._prefix_lengths.add(len(prefix))
        return total

    def flush(self) -> None:
        for queue in self.changed:
            stored = self.stored[queue]
            prunable = self.prunable[queue]
            row = self._table + queue.encode()
            if stored or prunable:
                self._rows.put(row, _AMOUNTS.pack(stored, prunable))
            else:
                self._rows.put(row, None)
                del self.stored[queue], self.prunable[queue]
        self.changed = set()

"""How many bytes each queue stores, for the quotas of queues. From LEVEL_TASK_INDEX on.

    v QUEUE               -> BYTES PRUNABLE
    F QUEUE               -> BYTES 0           the bytes of completed and cancelled tasks, for finished.py
    V QUEUE               -> SCHEDULES 0       the number of its schedules, for limits.py

The bytes are those of the queue's indexed tasks with their results, errors and journals, of its schedules, and of its
tasks in staged groups. The prunable bytes are the part that pruning (deletion.py) could free.
"""

from struct import Struct
from typing import Final, final

from kvstore.state.tasks.ledger.storage import Rows, all_rows

_USAGE: Final = b"v"
FINISHED: Final = b"F"
SCHEDULE_COUNTS: Final = b"V"
_SIZES: Final = Struct(">qq")
# The cache of sums by prefix is emptied when it reaches this size. That drops the sums for quotas that were removed.
_SUMS_MAX: Final = 4096


@final
class Usage:
    """One of the three tables above, which `kind` selects. It is kept in memory, and `flush` writes its changes."""

    def __init__(self, rows: Rows, kind: bytes = _USAGE) -> None:
        self._rows = rows
        self._kind = kind
        self.stored: dict[str, int] = {}  # by queue; queues that store nothing are absent
        self.prunable: dict[str, int] = {}
        self.changed: set[str] = set()  # the queues whose rows `flush` must write
        self._sums: dict[bytes, int] = {}  # caches `under`
        self._prunable_sums: dict[bytes, int] = {}  # caches `prunable_under`, for the same prefixes
        self._prefix_lengths: set[int] = set()  # the lengths of the prefixes in `_sums`
        for row, value in all_rows(rows, kind):
            queue = row.removeprefix(kind).decode()
            self.stored[queue], self.prunable[queue] = _SIZES.unpack(value)

    def add(self, queue: str, size: int, prunable: int = 0) -> None:
        self.stored[queue] = self.stored.get(queue, 0) + size
        self.prunable[queue] = self.prunable.get(queue, 0) + prunable
        self.changed.add(queue)
        # Update the cached sum of each prefix of this queue's name.
        if self._sums:
            name = queue.encode()
            for length in self._prefix_lengths:
                if length <= len(name) and name[:length] in self._sums:
                    self._sums[name[:length]] += size
                    self._prunable_sums[name[:length]] += prunable

    def under(self, prefix: bytes) -> int:
        """Return the bytes of all queues whose names begin with `prefix`."""
        self._cache_sums(prefix)
        return self._sums[prefix]

    def prunable_under(self, prefix: bytes) -> int:
        self._cache_sums(prefix)
        return self._prunable_sums[prefix]

    def _cache_sums(self, prefix: bytes) -> None:
        if prefix in self._sums:
            return
        if len(self._sums) == _SUMS_MAX:
            self._sums.clear()
            self._prunable_sums.clear()
            self._prefix_lengths.clear()
        queues = [queue for queue in self.stored if queue.encode().startswith(prefix)]
        self._sums[prefix] = sum([self.stored[queue] for queue in queues])
        self._prunable_sums[prefix] = sum([self.prunable[queue] for queue in queues])
        self._prefix_lengths.add(len(prefix))

    def flush(self) -> None:
        for queue in self.changed:
            stored = self.stored[queue]
            prunable = self.prunable[queue]
            row = self._kind + queue.encode()
            if stored or prunable:
                self._rows.put(row, _SIZES.pack(stored, prunable))
            else:
                self._rows.put(row, None)
                del self.stored[queue], self.prunable[queue]
        self.changed = set()

"""The in-memory state of one queue and of one worker. The ledger (assignment.py) loads and changes both."""

from bisect import bisect_left, insort
from struct import Struct
from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue
from kvstore.state.tasks.ledger.storage import Rows
from kvstore.state.tasks.timer_rows import SECOND

WINDOW: Final = 256  # how many of a queue's waiting items are read into memory at once

_RANK: Final = Struct(">BQ")  # ends a waiting item's row key: the inverted priority, and its arrival number
_PRIORITY_MAX: Final = 255
# Lower rates, which old log entries may contain, are raised to this one so that `interval` does not overflow.
_RATE_MIN: Final = 1e-9


def _waiting_rows(queue: str) -> bytes:
    """Return the prefix of the rows of a queue's waiting items: "w", the length of its name, and the name."""
    name = queue.encode()
    return b"w" + bytes((len(name),)) + name


@final
class Queue:
    """The state of a queue: its stored row, a cache of its first waiting items, and its available workers."""

    __slots__ = (
        "bound",
        "completed",
        "failed",
        "free",
        "listed",
        "low",
        "name",
        "row",
        "running",
        "submitted",
        "window",
        "worker_count",
    )

    def __init__(self, name: str, row: LedgerQueue) -> None:
        self.name = name
        self.row = row
        self.running = 0
        self.worker_count = 0  # the number of workers that are registered for this queue

        # These counters are for this member's metrics, and are not replicated.
        self.submitted = 0
        self.completed = 0
        self.failed = 0

        self.low = _waiting_rows(name)  # the prefix of the rows of waiting items
        self.window: list[tuple[bytes, bytes]] = []  # caches the first waiting items as (row, item), in order
        # The row key at which the uncached waiting items begin, or None if `window` holds them all.
        self.bound: bytes | None = self.low if row.waiting else None

        # A min-heap of (last fencing token, worker id), so the worker that has been idle longest is on top. It holds
        # every worker with spare capacity, and possibly others. Stale entries are corrected when they reach the top.
        self.free: list[tuple[int, int]] = []
        self.listed: set[int] = set()  # the workers in `free`

    def add_waiting(self, rows: Rows, delivery: Delivery) -> None:
        row = self.low + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        item = delivery.item.encode()
        rows.put(row, item)
        self.row.waiting += 1
        if self.bound is None or row < self.bound:
            insort(self.window, (row, item))
            if len(self.window) > 2 * WINDOW:
                self.bound, _ = self.window[WINDOW]
                del self.window[WINDOW:]

    def remove_waiting(self, rows: Rows, delivery: Delivery) -> None:
        row = self.low + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        rows.drop(row)
        self.row.waiting -= 1
        position = bisect_left(self.window, (row, b""))
        if position < len(self.window) and self.window[position][0] == row:
            del self.window[position]

    def first_waiting(self, rows: Rows) -> str:
        """Return the item that will be assigned next. There must be one."""
        if not self.window:
            self._read_window(rows)
        _, item = self.window[0]
        return item.decode()

    def take_waiting(self, rows: Rows) -> str:
        """Like `first_waiting`, but also removes the item."""
        if not self.window:
            self._read_window(rows)
        row, item = self.window.pop(0)
        rows.drop(row)
        self.row.waiting -= 1
        return item.decode()

    def _read_window(self, rows: Rows) -> None:
        assert self.bound is not None, f"queue {self.name} has lost its waiting items"
        after_all_ranks = self.low + b"\xff" * (_RANK.size + 1)
        self.window = rows.scan(self.bound, after_all_ranks, WINDOW)
        if len(self.window) == WINDOW:
            last_row, _ = self.window[-1]
            self.bound = last_row + b"\0"
        else:
            self.bound = None

    def is_open(self, now: int) -> bool:
        """Whether another attempt may start: the queue is not paused, and is within its concurrency and rate limits."""
        row = self.row
        if row.paused or row.clearing:
            return False
        if row.concurrency and self.running >= row.concurrency:
            return False
        if not row.rate:
            return True
        burst = max(0, SECOND - self.interval)  # the starts of one second may happen at once
        return row.next <= now + burst  # `next` is the time of the next start at an even pace

    @property
    def interval(self) -> int:
        """The nanoseconds between two starts under the queue's rate limit."""
        rate = self.row.rate
        return int(SECOND / (rate if rate > _RATE_MIN else _RATE_MIN))  # NaN counts as the minimum

    @property
    def is_unused(self) -> bool:
        """Whether the queue has no tasks, workers or settings, so that it can be removed."""
        row = self.row
        if row.waiting or row.delayed or row.dead or self.running:
            return False
        if self.worker_count or row.clearing:
            return False
        has_settings = bool(row.paused or row.concurrency or row.rate)
        return not has_settings and not row.HasField("source")


@final
class Worker:
    """The state of a worker: its stored row, and the items that it holds."""

    __slots__ = ("attempts", "capacity", "id", "last", "queues", "row")

    def __init__(self, id_: int, row: LedgerHolder) -> None:
        self.id = id_
        self.attempts: dict[int, Delivery] = {}  # by token
        self.row = row
        # Copies of the row's fields, because protobuf fields are slow to read. `encode` copies `last` back to the row.
        self.queues = tuple(row.queues)
        self.capacity = row.capacity
        self.last = row.last  # the fencing token of the worker's latest assignment

    def encode(self) -> bytes:
        self.row.last = self.last
        return self.row.SerializeToString()

    @property
    def has_room(self) -> bool:
        return len(self.attempts) < self.capacity

    @property
    def all_queues(self) -> list[str]:
        """The queues that the worker is registered for, and the queues of the items that it holds."""
        return [*self.queues, *[delivery.queue for delivery in self.attempts.values()]]

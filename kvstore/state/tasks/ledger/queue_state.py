"""The in-memory state of one queue and of one worker. The ledger (state.py) loads and changes both.

`self.row` is the stored record of a queue or worker, and `rows` is the storage. A Delivery is the record of a task:
`item` is its id, and while it waits, `number` gives the order of its arrival.
"""

from bisect import bisect_left, insort
from heapq import heappop, heappush, heapreplace
from struct import Struct
from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue
from kvstore.state.tasks.ledger.storage import Rows
from kvstore.state.tasks.timer_rows import SECOND

WINDOW: Final = 256  # how many of a queue's waiting tasks are read into memory at once

_RANK: Final = Struct(">BQ")  # ends a waiting task's row key: the inverted priority, and its arrival number
_PRIORITY_MAX: Final = 255
# Lower rates, which old log entries may contain, are raised to this one so that `interval` does not overflow.
_RATE_MIN: Final = 1e-9


def _waiting_rows(queue: str) -> bytes:
    """Return the prefix of the rows of a queue's waiting tasks: "w", the length of its name, and the name."""
    name = queue.encode()
    return b"w" + bytes((len(name),)) + name


@final
class Queue:
    """The state of a queue: its stored row, a cache of its first waiting tasks, and its available workers."""

    __slots__ = (
        "cached_waiting",
        "completed",
        "failed",
        "free_worker_ids",
        "free_workers",
        "name",
        "row",
        "running",
        "submitted",
        "uncached_from",
        "waiting_prefix",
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

        self.waiting_prefix = _waiting_rows(name)  # the prefix of the rows of waiting tasks
        self.cached_waiting: list[tuple[bytes, bytes]] = []  # the first waiting tasks as (row key, id), in order
        # The row key at which the uncached waiting tasks begin, or None if `cached_waiting` holds them all.
        self.uncached_from: bytes | None = self.waiting_prefix if row.waiting else None

        # A min-heap of (last fencing token, worker id), so the worker that has been idle longest is on top. It holds
        # every worker with spare capacity, and possibly others. Stale entries are corrected when they reach the top.
        self.free_workers: list[tuple[int, int]] = []
        self.free_worker_ids: set[int] = set()  # the workers in `free_workers`

    def add_waiting(self, rows: Rows, delivery: Delivery) -> None:
        row_key = self.waiting_prefix + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        task_id = delivery.item.encode()
        rows.put(row_key, task_id)
        self.row.waiting += 1
        if self.uncached_from is None or row_key < self.uncached_from:
            insort(self.cached_waiting, (row_key, task_id))
            if len(self.cached_waiting) > 2 * WINDOW:  # trim the cache, with slack so that this is rare
                self.uncached_from, _ = self.cached_waiting[WINDOW]
                del self.cached_waiting[WINDOW:]

    def remove_waiting(self, rows: Rows, delivery: Delivery) -> None:
        row_key = self.waiting_prefix + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        rows.drop(row_key)
        self.row.waiting -= 1
        position = bisect_left(self.cached_waiting, (row_key, b""))
        if position < len(self.cached_waiting) and self.cached_waiting[position][0] == row_key:
            del self.cached_waiting[position]

    def first_waiting(self, rows: Rows) -> str:
        """Return the id of the task that will be assigned next. There must be one."""
        if not self.cached_waiting:
            self._read_window(rows)
        _, task_id = self.cached_waiting[0]
        return task_id.decode()

    def take_waiting(self, rows: Rows) -> str:
        """Like `first_waiting`, but also removes the task."""
        if not self.cached_waiting:
            self._read_window(rows)
        row_key, task_id = self.cached_waiting.pop(0)
        rows.drop(row_key)
        self.row.waiting -= 1
        return task_id.decode()

    def _read_window(self, rows: Rows) -> None:
        assert self.uncached_from is not None, f"queue {self.name} has lost its waiting tasks"
        after_all_ranks = self.waiting_prefix + b"\xff" * (_RANK.size + 1)
        self.cached_waiting = rows.scan(self.uncached_from, after_all_ranks, WINDOW)
        if len(self.cached_waiting) == WINDOW:
            last_row_key, _ = self.cached_waiting[-1]
            self.uncached_from = last_row_key + b"\0"
        else:
            self.uncached_from = None

    def next_worker(self, workers: "dict[int, Worker]") -> "Worker | None":
        """Return the queue's worker that has gone longest without an assignment, among those with spare capacity."""
        free = self.free_workers
        while free:
            last_token, id_ = free[0]
            worker = workers.get(id_)
            if worker is None or not worker.has_room or self.name not in worker.queues:
                heappop(free)
                self.free_worker_ids.discard(id_)
            elif worker.last_token != last_token:
                heapreplace(free, (worker.last_token, id_))
            else:
                return worker
        return None

    def is_open(self, now: int) -> bool:
        """Whether another attempt may start: the queue is not paused, and is within its concurrency and rate limits."""
        row = self.row
        if row.paused or row.clearing:  # `clearing`: a subscription's old messages are being removed
            return False
        if row.concurrency and self.running >= row.concurrency:
            return False
        if not row.rate:
            return True
        burst = max(0, SECOND - self.interval)  # allow a burst of up to one second's worth of starts
        return row.next <= now + burst  # `next` is the time of the next start at an even pace

    @property
    def interval(self) -> int:
        """The nanoseconds between two starts under the queue's rate limit."""
        rate = self.row.rate
        return int(SECOND / (rate if rate > _RATE_MIN else _RATE_MIN))  # NaN counts as the minimum

    @property
    def unfinished_count(self) -> int:
        # `behind` counts the tasks that wait for an earlier one with the same ordering key.
        return self.row.waiting + self.row.behind + self.row.delayed + self.running

    @property
    def is_unused(self) -> bool:
        """Whether the queue has no tasks, workers or settings, so that it can be removed."""
        row = self.row
        if row.waiting or row.delayed or row.dead or self.running:  # `dead` counts the dead letters
            return False
        if self.worker_count or row.clearing:
            return False
        has_settings = bool(row.paused or row.concurrency or row.rate)
        return not has_settings and not row.HasField("source")  # `source` is the subscription that fills the queue


@final
class Worker:
    """The state of a worker: its stored row, and the tasks that it runs."""

    __slots__ = ("attempts", "capacity", "id", "last_token", "queues", "row")

    def __init__(self, id_: int, row: LedgerHolder) -> None:
        self.id = id_
        self.attempts: dict[int, Delivery] = {}  # by token
        self.row = row
        # Copies of the row's fields, because protobuf fields are slow to read. `encode` copies `last_token` back.
        self.queues = tuple(row.queues)
        self.capacity = row.capacity
        self.last_token = row.last  # the fencing token of the worker's latest assignment

    def join_free_lists(self, queues: dict[str, Queue]) -> None:
        """If the worker has capacity, add it to `free_workers` of its queues. `next_worker` drops stale entries."""
        if self.has_room:
            for name in self.queues:
                queue = queues[name]
                if self.id not in queue.free_worker_ids:
                    queue.free_worker_ids.add(self.id)
                    heappush(queue.free_workers, (self.last_token, self.id))

    def encode(self) -> bytes:
        self.row.last = self.last_token
        return self.row.SerializeToString()

    @property
    def has_room(self) -> bool:
        return len(self.attempts) < self.capacity

    @property
    def all_queues(self) -> list[str]:
        """The queues that the worker is registered for, and the queues of the tasks that it runs."""
        return [*self.queues, *[delivery.queue for delivery in self.attempts.values()]]

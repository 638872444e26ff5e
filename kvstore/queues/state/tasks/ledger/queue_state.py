"""The in-memory state of one queue and of one worker. The ledger (state.py) loads and changes both.

`self.row` is the stored record of a queue or worker, and `rows` is the storage. A Delivery is the record of a task:
While it waits, `number` gives the order of its arrival.
"""

from bisect import bisect_left, insort
from heapq import heappop, heappush, heapreplace
from struct import Struct
from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue
from kvstore.queues.state.tasks.ledger.storage import Rows
from kvstore.queues.state.tasks.timer_rows import SECOND

WINDOW: Final = 256  # how many of a queue's waiting tasks are read into memory at once

_RANK: Final = Struct(">BQ")  # ends a waiting task's row key: the inverted priority, and its arrival number
_PRIORITY_MAX: Final = 255
# Lower rates, which old log entries may contain, are raised to this one so that `interval` does not overflow.
_RATE_MIN: Final = 1e-9


def rank_of(priority: int, number: int) -> bytes:
    return _RANK.pack(_PRIORITY_MAX - priority, number)


@final
class _Waiting:
    """A cache of the first rows of a list of waiting tasks. A row's key ends in a rank, and its value is an id."""

    __slots__ = ("cached", "prefix", "uncached_from")

    def __init__(self, kind: bytes, queue: str, may_have_rows: bool) -> None:
        name = queue.encode()
        self.prefix = kind + bytes((len(name),)) + name
        self.cached: list[tuple[bytes, bytes]] = []  # (row key, id), in order
        # The row key at which the uncached rows begin, or None if `cached` holds them all.
        self.uncached_from: bytes | None = self.prefix if may_have_rows else None

    def add(self, rows: Rows, row_key: bytes, task_id: bytes) -> None:
        rows.put(row_key, task_id)
        if self.uncached_from is None or row_key < self.uncached_from:
            insort(self.cached, (row_key, task_id))
            if len(self.cached) > 2 * WINDOW:  # trim the cache, with slack so that this is rare
                self.uncached_from, _ = self.cached[WINDOW]
                del self.cached[WINDOW:]

    def forget(self, row_key: bytes) -> None:
        position = bisect_left(self.cached, (row_key, b""))
        if position < len(self.cached) and self.cached[position][0] == row_key:
            del self.cached[position]

    def fill(self, rows: Rows) -> bool:
        """Read further rows if the cache is empty. Returns whether the list has any."""
        if not self.cached and self.uncached_from is not None:
            after_all_ranks = self.prefix + b"\xff" * (_RANK.size + 1)
            self.cached = rows.scan(self.uncached_from, after_all_ranks, WINDOW)
            if len(self.cached) == WINDOW:
                last_row_key, _ = self.cached[-1]
                self.uncached_from = last_row_key + b"\0"
            else:
                self.uncached_from = None
        return bool(self.cached)

    def first_rank(self) -> tuple[int, int]:
        """Return the inverted priority and the number of the first cached row."""
        row_key, _ = self.cached[0]
        inverted_priority, number = _RANK.unpack_from(row_key, len(self.prefix))
        return inverted_priority, number


@final
class Queue:
    """The state of a queue: its stored row, a cache of its first waiting tasks, and its available workers."""

    __slots__ = (
        "_keyless",
        "_offers",
        "completed",
        "cursors",
        "failed",
        "free_worker_ids",
        "free_workers",
        "name",
        "row",
        "running",
        "submitted",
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

        self._keyless = _Waiting(b"w", name, row.waiting > 0)  # all due tasks without a key
        self._offers = _Waiting(b"W", name, row.keyed > 0)  # the next task of each key (keys.py)
        self.cursors: dict[int, str] = {}  # by worker: its position in the line of refused tasks (refusals.py)

        # A min-heap of (last fencing token, worker id), so the worker that has been idle longest is on top. It holds
        # every worker with spare capacity, and possibly others. Stale entries are corrected when they reach the top.
        self.free_workers: list[tuple[int, int]] = []
        self.free_worker_ids: set[int] = set()  # the workers in `free_workers`

    def first_waiting(self, rows: Rows) -> str:
        """Return the id of the task that will be assigned next. There must be one."""
        waiting = self._keyless
        if not waiting.cached:
            waiting.fill(rows)
        if self.row.keyed and self._is_turn_of_a_key(rows):
            waiting = self._offers
        _, task_id = waiting.cached[0]
        return task_id.decode()

    def _is_turn_of_a_key(self, rows: Rows) -> bool:
        if not self._offers.fill(rows):
            return False
        if not self._keyless.cached:
            return True
        inverted_priority, number = self._keyless.first_rank()
        priority = _PRIORITY_MAX - inverted_priority
        if priority < len(self.row.keyless_turns):
            number = max(number, self.row.keyless_turns[priority])
        return self._offers.first_rank() < (inverted_priority, number)

    # Tasks without a key

    def add_waiting(self, rows: Rows, delivery: Delivery) -> None:
        self._keyless.add(rows, self._row_key(delivery), delivery.task_id.encode())
        self.row.waiting += 1

    def remove_waiting(self, rows: Rows, delivery: Delivery) -> None:
        row_key = self._row_key(delivery)
        rows.drop(row_key)
        self._keyless.forget(row_key)
        self.row.waiting -= 1

    def remove_first(self, rows: Rows) -> None:
        """Like `remove_waiting`, but faster, for the task that `first_waiting` has just returned."""
        row_key, _ = self._keyless.cached.pop(0)
        rows.drop(row_key)
        self.row.waiting -= 1

    def _row_key(self, delivery: Delivery) -> bytes:
        row_key = self._keyless.prefix + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        if generation := delivery.generation:
            row_key += generation.to_bytes(8, "big")
        return row_key

    def set_keyless_turn(self, priority: int, number: int) -> None:
        turns = self.row.keyless_turns
        while len(turns) <= priority:
            turns.append(0)
        turns[priority] = number

    # Tasks with a key

    def count_keyed(self, change: int) -> None:
        self.row.keyed += change
        self.row.behind += change

    def add_offer(self, rows: Rows, rank: bytes, task_id: str) -> None:
        self._offers.add(rows, self._offers.prefix + rank, task_id.encode())
        self.row.behind -= 1
        self.row.waiting += 1

    def remove_offer(self, rows: Rows, rank: bytes) -> None:
        row_key = self._offers.prefix + rank
        rows.put(row_key, None)  # a key may offer at the same rank again, which rules out `drop`
        self._offers.forget(row_key)
        self.row.waiting -= 1
        self.row.behind += 1

    # Workers and limits

    def next_worker(self, workers: dict[int, Worker]) -> Worker | None:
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
    def waiting_count(self) -> int:
        """The number of tasks in the state WAITING.

        `row.waiting` counts only those from which the next assignment is chosen. The others are `row.behind` an
        earlier task with the same key or ordering key, or are `row.refused`.
        """
        return self.row.waiting + self.row.behind + self.row.refused

    @property
    def unfinished_count(self) -> int:
        return self.waiting_count + self.row.delayed + self.running

    @property
    def is_unused(self) -> bool:
        """Whether the queue has no tasks, workers or settings, so that it can be removed."""
        row = self.row
        if row.waiting or row.delayed or row.dead or self.running:  # `dead` counts the dead letters
            return False
        if self.worker_count or row.clearing or row.refused:
            return False
        has_settings = bool(row.paused or row.concurrency or row.rate or row.key_concurrency)
        return not has_settings and not row.HasField("source")  # `source` is the subscription that fills the queue


@final
class Worker:
    """The state of a worker: its stored row, and the tasks that it runs."""

    __slots__ = ("attempts", "capacity", "id", "last_token", "queues", "row", "token_before_stream")

    def __init__(self, id_: int, row: LedgerHolder) -> None:
        self.id = id_
        self.attempts: dict[int, Delivery] = {}  # by token
        self.row = row
        # Copies of the row's fields, because protobuf fields are slow to read. `encode` copies `last_token` back.
        self.queues = tuple(row.queues)
        self.capacity = row.capacity
        self.last_token = row.last  # the fencing token of the worker's latest assignment
        # Later attempts were assigned under the present stream, so no other has sent them. Apply must not read this,
        # since it is higher after a restart.
        self.token_before_stream = row.last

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

"""The in-memory state of one queue and of one worker. The ledger (assignment.py) loads and changes it."""

from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue
from kvstore.state.queues.timer_rows import SECOND

_RATE_MIN: Final = 1e-9  # logs of earlier versions may hold lower rates, whose intervals must not overflow


def _waiting_rows(queue: str) -> bytes:
    name = queue.encode()
    return b"w" + bytes((len(name),)) + name


@final
class Queue:
    """Its row, and what memory has of what waits in it."""

    __slots__ = (
        *("bound", "free", "listed", "listeners", "low", "name", "row", "running", "window"),
        *("completed", "failed", "submitted"),
    )

    def __init__(self, name: str, row: LedgerQueue) -> None:
        self.name = name
        self.row = row
        self.running = 0
        self.listeners = 0  # workers that take from it
        self.submitted = self.completed = self.failed = 0  # for the metrics of this member; the ledger's user counts
        self.low = _waiting_rows(name)
        self.window: list[tuple[bytes, bytes]] = []  # the first rows of what waits, with their items, in order ...
        self.bound: bytes | None = self.low if row.waiting else None  # ... up to here; None: all of them
        # A heap of (newest token, worker): of all who have room, and maybe others. Tokens only grow, so an entry that
        # is out of date comes too early, and is seen to be.
        self.free: list[tuple[int, int]] = []
        self.listed: set[int] = set()  # the workers in it

    def is_open(self, now: int) -> bool:
        """Its limits allow another start."""
        row = self.row
        if row.paused or (row.concurrency and self.running >= row.concurrency):
            return False
        return not row.rate or row.next <= now + max(0, SECOND - self.interval)

    @property
    def interval(self) -> int:
        """Nanoseconds between two starts, if it has a rate."""
        rate = self.row.rate
        return int(SECOND / (rate if rate > _RATE_MIN else _RATE_MIN))  # NaN counts as the least

    @property
    def is_forgettable(self) -> bool:
        """Nothing would be lost with it."""
        row = self.row
        counted = row.waiting or row.delayed or row.dead or self.running or self.listeners
        return not (counted or row.paused or row.concurrency or row.rate or row.HasField("source"))


@final
class Worker:
    __slots__ = ("held", "id", "queues", "row")

    def __init__(self, id_: int, row: LedgerHolder) -> None:
        self.id = id_
        self.row = row
        self.queues = tuple(row.queues)
        self.held: dict[int, Delivery] = {}  # by token

    @property
    def has_room(self) -> bool:
        return len(self.held) < self.row.capacity

    @property
    def all_queues(self) -> list[str]:
        """Those that it listens to, and those of what it holds."""
        return [*self.queues, *[delivery.queue for delivery in self.held.values()]]

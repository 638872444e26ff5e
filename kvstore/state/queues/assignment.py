"""The delivery ledger: who has been handed what, and what waits for whom.

    offer --> waits for a free worker --> is held, under a token --> settled: it is gone
                 ^                             |
                 +---- delayed until a time <--+ offered again

An *item* waits in a queue until a *worker* that listens to the queue has room. Each hand-out draws a new *token*, and
only the newest one settles: a worker that was given up can do no harm, however late it comes back. Whenever a request
has been applied, nothing waits that could be handed out (`match`), so nobody has to ask for work. Only where `limit`
has stopped that, `opened` names the queues that need another request.

Items of a queue may have an *order*: those with the same one are held one after the other, as they came. Each knows the
next one, whose turn comes when it is gone for good.

It is a function of its calls: the time comes in as `now`, in nanoseconds, and rows go to whatever has `get`, `put` and
`scan`. It knows nothing of what the items are. What is small stands in memory as well: queues, workers and what they
hold. Of what waits, memory has the first few of each queue, so a million of them cost no more than ten. Every member
must decide alike, also one that has just read its rows: nothing that memory has by chance may decide anything.

    d ITEM                        -> Delivery
    w QUEUE ~PRIORITY NUMBER      -> item             waits; the highest priority first, then the first that came
    t TIME NUMBER                 -> KIND and item    comes back at a time (`DELIVERY`), or is of the ledger's user
    h ITEM                                            is held
    l ORDER                       -> item             the last one of an order
    o HOLDER                      -> LedgerHolder
    q QUEUE                       -> LedgerQueue
    n                             -> LedgerTotals
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from heapq import heappop, heappush, heapreplace
from struct import Struct
from typing import Final, Protocol, final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue, LedgerTotals, Subscription
from kvstore.state.queues.queue_state import Queue, Worker
from kvstore.state.queues.timer_rows import DELIVERY, MILLISECOND, timer_row

DELIVERIES: Final = b"d"  # how rows begin
HELD: Final = b"h"
WINDOW: Final = 256  # of a queue's waiting items, in memory
SHARE: Final = 10  # items of a queue that may be held however many of other queues are

_TOTALS: Final = b"n"
_LAST: Final = b"l"
_ID: Final = Struct(">q")
_RANK: Final = Struct(">BQ")
_PRIORITY_MAX: Final = 255
_NO_LIMIT: Final = 2**60
_OPENED_MAX: Final = 1000  # queues that are named at once


class Rows(Protocol):
    def get(self, row: bytes) -> bytes | None: ...
    def put(self, row: bytes, value: bytes | None) -> None:
        """None: it is gone."""

    def drop(self, row: bytes) -> None:
        """The same for a row that was put once only."""

    def scan(self, low: bytes, high: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """The first rows of [low, high)."""


def _delivery_row(item: str) -> bytes:
    return DELIVERIES + item.encode()


def _worker_row(worker: int) -> bytes:
    return b"o" + _ID.pack(worker)


@final
class Ledger:
    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._starts_left = self._held_max = _NO_LIMIT
        self.load()

    def limit(self, starts: int, held: int) -> None:
        """From now on hand out at most `starts` items. While `held` or more are held, a queue gets only its share."""
        self._starts_left, self._held_max = starts, held

    def _has_share(self, queue: Queue) -> bool:
        return len(self.held) < self._held_max or queue.running < SHARE

    def _may_start(self, queue: Queue, now: int) -> bool:
        if not queue.is_open(now):
            return False
        if self._starts_left and self._has_share(queue):
            return True
        self._is_behind = True
        return False

    def load(self) -> None:
        """From the rows, as at the start."""
        totals = self._rows.get(_TOTALS)
        self.totals = LedgerTotals() if totals is None else LedgerTotals.FromString(totals)
        self.queues: dict[str, Queue] = {}
        self.workers: dict[int, Worker] = {}
        self.held: dict[int, Delivery] = {}
        self.assigned: list[Delivery] = []  # since somebody took the list
        self._touched: dict[str, Queue] = {}  # queues that the request has changed
        self._freed: dict[int, Worker] = {}  # workers that it may have given room
        self._dirty_queues: set[str] = set()  # rows to be written by `flush`
        self._dirty_workers: set[int] = set()
        self._is_behind = True  # `limit` may have kept something from being handed out; only for `opened`
        self.sources: dict[str, Subscription] = {}  # by queue
        for row, value in _all(self._rows, b"q"):
            name = row[1:].decode()
            self.queues[name] = Queue(name, LedgerQueue.FromString(value))
            if self.queues[name].row.HasField("source"):
                self.sources[name] = self.queues[name].row.source
        # Queues whose source has come, gone or changed since somebody took the set.
        self.changed_sources = set(self.sources)
        self._limited = {name: queue for name, queue in self.queues.items() if queue.row.rate}
        for row, value in _all(self._rows, b"o"):
            id_ = _ID.unpack(row[1:])[0]
            self.workers[id_] = Worker(id_, LedgerHolder.FromString(value))
        for row, _ in _all(self._rows, HELD):
            found = self.read(self._rows, row[1:].decode())
            assert found is not None, f"what is held has no delivery: {row!r}"
            self.held[found.number] = self.workers[found.holder].held[found.number] = found
            self._queue(found.queue).running += 1
        for worker in self.workers.values():
            for name in worker.queues:
                self._queue(name).listeners += 1
            self._list(worker)

    def _queue(self, name: str) -> Queue:
        """Private, since a queue that is made without being touched would stay in the memory of some members only."""
        found = self.queues.get(name)
        if found is None:
            found = self.queues[name] = Queue(name, LedgerQueue())
        return found

    def next_number(self) -> int:
        number = self.totals.number = self.totals.number + 1
        return number

    @staticmethod
    def read(rows: Rows, item: str) -> Delivery | None:
        """As the rows have it."""
        value = rows.get(_delivery_row(item))
        return None if value is None else Delivery.FromString(value)

    def find(self, item: str) -> Delivery | None:
        """What is known of an item that has not been settled."""
        found = self.read(self._rows, item)
        return found if found is None or not found.holder else self.held[found.number]

    def write(self, delivery: Delivery) -> None:
        """After its fields have been changed by hand."""
        self._rows.put(_delivery_row(delivery.item), delivery.SerializeToString())

    # -- what waits ----------------------------------------------------------------------------------

    def offer(self, delivery: Delivery, now: int) -> None:
        """Hand it out as soon as a worker has room; not before `delivery.at`."""
        queue = self._touch(delivery.queue)
        if delivery.is_behind:
            queue.row.behind -= 1
            delivery.is_behind = False
        delivery.holder = 0
        delivery.number = self.next_number()
        if delivery.at > now:
            queue.row.delayed += 1
            self._rows.put(timer_row(delivery.at, delivery.number), DELIVERY + delivery.item.encode())
            self.write(delivery)
            return
        delivery.at, delivery.since = 0, now
        if not queue.row.waiting and self._may_start(queue, now):
            worker = self._next_worker(queue)
            if worker is not None:
                self._assign(delivery, queue, worker, now)
                return
        row = queue.low + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
        self._rows.put(row, delivery.item.encode())
        self.write(delivery)
        queue.row.waiting += 1
        if queue.bound is None or row < queue.bound:
            insort(queue.window, (row, delivery.item.encode()))
            if len(queue.window) > 2 * WINDOW:
                queue.bound = queue.window[WINDOW][0]
                del queue.window[WINDOW:]

    def line_up(self, delivery: Delivery, now: int) -> None:
        """Offer it when all that came before it with the same order are gone."""
        last = self._rows.get(_LAST + delivery.order)
        self._rows.put(_LAST + delivery.order, delivery.item.encode())
        if last is None:
            self.offer(delivery, now)
            return
        before = self.find(last.decode())
        assert before is not None, f"the last one of an order has no delivery: {last!r}"
        before.next = delivery.item
        self.write(before)
        self._touch(delivery.queue).row.behind += 1
        delivery.is_behind = True
        self.write(delivery)

    def next_turn(self, gone: Delivery) -> Delivery | None:
        """Whose turn comes after one that will not be offered again. The caller offers or withdraws it."""
        if not gone.next:
            self._rows.put(_LAST + gone.order, None)
            return None
        found = self.read(self._rows, gone.next)
        assert found is not None, f"what comes next has no delivery: {gone.next}"
        return found

    def withdraw(self, delivery: Delivery) -> None:
        """It waits, or is delayed, and is no longer wanted. One that is behind another has to wait for its turn."""
        queue = self._touch(delivery.queue)
        if delivery.is_behind:
            queue.row.behind -= 1
        elif delivery.at:
            queue.row.delayed -= 1
            self._rows.drop(timer_row(delivery.at, delivery.number))
        else:
            queue.row.waiting -= 1
            row = queue.low + _RANK.pack(_PRIORITY_MAX - delivery.priority, delivery.number)
            self._rows.drop(row)
            at = bisect_left(queue.window, (row, b""))
            if at < len(queue.window) and queue.window[at][0] == row:
                del queue.window[at]
        self._rows.put(_delivery_row(delivery.item), None)

    def due(self, timer: bytes, item: str, now: int) -> None:
        """A timer of kind DELIVERY has been dropped, for its time has come."""
        delivery = self.read(self._rows, item)
        if delivery is None or delivery.holder or timer != timer_row(delivery.at, delivery.number):
            return
        self._touch(delivery.queue).row.delayed -= 1
        self.offer(delivery, now)

    def next_since(self, queue: Queue) -> int:
        """Since when what is handed out next has waited; 0: nothing waits."""
        found = self.read(self._rows, self._first(queue)[1].decode()) if queue.row.waiting else None
        return 0 if found is None else found.since

    def _first(self, queue: Queue) -> tuple[bytes, bytes]:
        """The row of what is to be handed out next, and its item."""
        if not queue.window:
            assert queue.bound is not None, f"queue {queue.name} has lost what waits in it"
            rows = queue.window = self._rows.scan(queue.bound, queue.low + b"\xff" * 10, WINDOW)
            queue.bound = rows[-1][0] + b"\0" if len(rows) == WINDOW else None
        return queue.window[0]

    # -- who holds it --------------------------------------------------------------------------------

    def join(self, id_: int, queues: Iterable[str], capacity: int, stream: int = 0, user: str = "") -> None:
        """A worker is there, or has changed what it can take.

        stream: over which connection it said so. user: becomes its owner, unless it has one.
        """
        worker = self.workers.get(id_)
        if worker is None:
            worker = self.workers[id_] = Worker(id_, LedgerHolder(last=self.next_number()))
        for name in worker.queues:
            self._touch(name).listeners -= 1
        before = worker.row
        worker.row = LedgerHolder(
            queues=queues, capacity=capacity, last=before.last, stream=stream, user=before.user or user
        )
        worker.queues = tuple(worker.row.queues)
        for name in worker.queues:
            self._touch(name).listeners += 1
        self._free(worker)

    def leave(self, id_: int) -> list[Delivery]:
        """A worker is gone. Returns what it held, settled."""
        worker = self.workers[id_]
        held = [self.settle(token) for token in sorted(worker.held)]
        for name in worker.queues:
            self._touch(name).listeners -= 1
        del self.workers[id_]
        self._freed.pop(id_, None)
        self._dirty_workers.add(id_)
        return held

    def settle(self, token: int) -> Delivery:
        """It is no longer held, and gone from the ledger unless it is offered again."""
        delivery = self.held.pop(token)
        worker = self.workers[delivery.holder]
        del worker.held[token]
        self._free(worker)
        self._touch(delivery.queue).running -= 1
        item = delivery.item.encode()
        self._rows.put(HELD + item, None)
        self._rows.put(DELIVERIES + item, None)
        return delivery

    def _free(self, worker: Worker) -> None:
        self._freed[worker.id] = worker
        self._dirty_workers.add(worker.id)
        self._list(worker)

    def overdue(self, now: int) -> list[int]:
        """Tokens of what has been held for too long."""
        return [token for token, delivery in self.held.items() if 0 < delivery.at <= now]

    def opened(self, now: int) -> list[str]:
        """Queues that can hand something out though no request has touched them, by their rate or after a `limit`."""
        queues = self.queues if self._is_behind else self._limited
        waiting = [queue for queue in queues.values() if queue.row.waiting and queue.is_open(now)]
        ready = [queue for queue in waiting if self._next_worker(queue) is not None]
        self._is_behind = self._is_behind and bool(ready)
        return [queue.name for queue in ready if self._has_share(queue)][:_OPENED_MAX]

    def _assign(self, delivery: Delivery, queue: Queue, worker: Worker, now: int) -> None:
        token = delivery.number = self.next_number()
        self._starts_left -= 1
        delivery.attempt += 1
        delivery.holder = worker.id
        delivery.at = now + delivery.hold_ms * MILLISECOND if delivery.hold_ms else 0
        self.held[token] = worker.held[token] = delivery
        self._rows.put(HELD + delivery.item.encode(), b"")
        self.write(delivery)
        worker.row.last = queue.row.served = token
        self._dirty_workers.add(worker.id)
        queue.running += 1
        if queue.row.rate:
            queue.row.next = max(queue.row.next, now) + queue.interval
        self.assigned.append(delivery)

    # -- who gets what -------------------------------------------------------------------------------

    def touch(self, name: str) -> LedgerQueue:
        """The row of a queue that is to be changed, or that time has opened."""
        return self._touch(name).row

    def set_source(self, name: str, source: Subscription | None) -> None:
        """What fills the queue. The ledger only keeps it."""
        row = self._touch(name).row
        self.changed_sources.add(name)
        if source is None:
            row.ClearField("source")
            self.sources.pop(name, None)
        else:
            row.source.CopyFrom(source)
            self.sources[name] = row.source

    def match(self, now: int) -> None:
        """At the end of each request: whoever has got room is served, and whatever may go on."""
        for worker in self._freed.values():
            while worker.has_room:
                queue = self._next_queue(worker, now)
                if queue is None:
                    break
                self._assign_first(queue, worker, now)
        for name, queue in list(self._touched.items()):
            while queue.row.waiting and self._may_start(queue, now):
                found = self._next_worker(queue)
                if found is None:
                    break
                self._assign_first(queue, found, now)
            if queue.row.rate:
                self._limited[name] = queue
            elif self._limited:
                self._limited.pop(name, None)
            if queue.is_forgettable:
                del self.queues[name]
        self._dirty_queues.update(self._touched)
        self._touched, self._freed = {}, {}

    def forget_unused(self) -> None:
        """Remove the rows of queues that have nothing. Earlier versions left such rows, and not on every member."""
        for name in [name for name, queue in self.queues.items() if queue.is_forgettable]:
            del self.queues[name]
            self._dirty_queues.add(name)

    def _assign_first(self, queue: Queue, worker: Worker, now: int) -> None:
        row, item = self._first(queue)
        del queue.window[0]
        delivery = self.read(self._rows, item.decode())
        assert delivery is not None, f"what waits has no delivery: {row!r}"
        self._rows.drop(row)
        self._touch(queue.name).row.waiting -= 1
        self._assign(delivery, queue, worker, now)

    def _next_queue(self, worker: Worker, now: int) -> Queue | None:
        """Of those that a worker listens to, the one that has been served longest ago."""
        found: Queue | None = None
        for name in worker.queues:
            queue = self.queues[name]
            is_earlier = found is None or queue.row.served < found.row.served
            if queue.row.waiting and is_earlier and self._may_start(queue, now):
                found = queue
        return found

    def _list(self, worker: Worker) -> None:
        """Each queue knows who might have room. An entry stays until it is met and is wrong."""
        if worker.has_room:
            for name in worker.queues:
                queue = self.queues[name]
                if worker.id not in queue.listed:
                    queue.listed.add(worker.id)
                    heappush(queue.free, (worker.row.last, worker.id))

    def _next_worker(self, queue: Queue) -> Worker | None:
        """Of those who have room, the one that has been served longest ago."""
        free = queue.free
        while free:
            last, id_ = free[0]
            worker = self.workers.get(id_)
            if worker is None or not worker.has_room or queue.name not in worker.queues:
                heappop(free)
                queue.listed.discard(id_)
            elif worker.row.last != last:
                heapreplace(free, (worker.row.last, id_))
            else:
                return worker
        return None

    def _touch(self, name: str) -> Queue:
        queue = self._touched[name] = self._queue(name)
        return queue

    # -- rows ----------------------------------------------------------------------------------------

    @property
    def is_changed(self) -> bool:
        """There is something to flush, though maybe no row has been written yet."""
        return bool(self._dirty_queues or self._dirty_workers)

    def flush(self) -> None:
        """Write what was only changed in memory. Before the rows are made durable."""
        for name in sorted(self._dirty_queues):
            queue = self.queues.get(name)
            self._rows.put(b"q" + name.encode(), None if queue is None else queue.row.SerializeToString())
        for id_ in sorted(self._dirty_workers):
            worker = self.workers.get(id_)
            self._rows.put(_worker_row(id_), None if worker is None else worker.row.SerializeToString())
        self._rows.put(_TOTALS, self.totals.SerializeToString())
        self._dirty_queues, self._dirty_workers = set(), set()


def _all(rows: Rows, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
    """All rows of a kind."""
    low = kind
    while found := rows.scan(low, kind + b"\xff" * 9, WINDOW):
        yield from found
        low = found[-1][0] + b"\0"

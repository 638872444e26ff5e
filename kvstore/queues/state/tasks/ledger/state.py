"""What the ledger knows about queues, workers and unfinished tasks, and how that is loaded and stored.

    d ID        -> Delivery        an unfinished task (deliveries.py)
    h ID                           the task is running
    l KEY       -> ID              the last task with this ordering key
    o WORKER    -> LedgerHolder    a worker
    q QUEUE     -> LedgerQueue
    n           -> LedgerTotals

Queues, workers and running tasks are also kept in memory. A change to them takes three steps:

1. A request marks a queue as *edited*, or a worker as *freed*. A freed worker is also *dirty*: its row is out of date.
2. At the request's end, assignment.py looks among those for tasks to assign, and marks the edited queues as dirty.
3. `flush` writes the dirty rows, once for many requests.

While a task runs, its Delivery's `holder` is its worker and `number` its fencing token. A
queue's `source` is the subscription that fills it.
"""

from struct import Struct
from typing import Final

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder, LedgerQueue, LedgerTotals, Subscription
from kvstore.queues.state.tasks.ledger.deliveries import NO_WORKER
from kvstore.queues.state.tasks.ledger.queue_state import Queue, Worker
from kvstore.queues.state.tasks.ledger.storage import Rows, all_rows
from kvstore.queues.state.tasks.ledger.usage import FINISHED, SCHEDULE_COUNTS, Usage

DELIVERIES: Final = b"d"  # row prefixes
RUNNING_TASKS: Final = b"h"
TOTALS: Final = b"n"
LAST_OF_ORDERING_KEY: Final = b"l"
QUEUES: Final = b"q"
_WORKERS: Final = b"o"
_CURSORS: Final = b"O"  # see refusals.py
_ID: Final = Struct(">q")


class LedgerState:
    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.load()

    def load(self) -> None:
        """Build the state in memory from the rows. This runs again when a snapshot has replaced them."""
        totals = self.rows.get(TOTALS)
        self.totals = LedgerTotals() if totals is None else LedgerTotals.FromString(totals)
        self.usage = Usage(self.rows)  # the stored bytes of each queue
        self.finished = Usage(self.rows, FINISHED)  # the bytes of its completed and cancelled tasks
        self.schedule_counts = Usage(self.rows, SCHEDULE_COUNTS)

        self.queues: dict[str, Queue] = {}
        self.subscriptions: dict[str, Subscription] = {}  # by queue
        self.workers: dict[int, Worker] = {}
        self.running: dict[int, Delivery] = {}  # by fencing token
        self.cursor_count = 0  # of all queues
        self._load_queues()
        self._load_cursors()
        self._load_workers()
        self._load_running_tasks()
        self._link_workers_to_queues()

        # Where the current request may have made an assignment possible.
        self.edited_queues: dict[str, Queue] = {}
        self.freed_workers: dict[int, Worker] = {}
        # The rows that `flush` must write.
        self.dirty_queues: set[str] = set()
        self.dirty_workers: set[int] = set()
        # Names of queues, which the member's services read and reset.
        self.flushed_queues: set[str] = set()
        self.changed_subscriptions = set(self.subscriptions)

    def _load_queues(self) -> None:
        for row, value in all_rows(self.rows, QUEUES):
            queue = Queue(row.removeprefix(QUEUES).decode(), LedgerQueue.FromString(value))
            self.queues[queue.name] = queue
            if queue.row.HasField("source"):
                self.subscriptions[queue.name] = queue.row.source

    def _load_cursors(self) -> None:
        for row, task_id in all_rows(self.rows, _CURSORS):
            (owner,) = _ID.unpack_from(row, len(_CURSORS))
            name = row[len(_CURSORS) + _ID.size :].decode()
            self.queues[name].cursors[owner] = task_id.decode()
            self.cursor_count += 1

    def _load_workers(self) -> None:
        for row, value in all_rows(self.rows, _WORKERS):
            (id_,) = _ID.unpack(row.removeprefix(_WORKERS))
            self.workers[id_] = Worker(id_, LedgerHolder.FromString(value))

    def _load_running_tasks(self) -> None:
        for row, _ in all_rows(self.rows, RUNNING_TASKS):
            delivery = self.read(self.rows, row.removeprefix(RUNNING_TASKS).decode())
            assert delivery is not None, f"a running task has no delivery: {row!r}"
            self.running[delivery.number] = delivery
            self.workers[delivery.holder].attempts[delivery.number] = delivery
            self._queue(delivery.queue).running += 1

    def _link_workers_to_queues(self) -> None:
        for worker in self.workers.values():
            for name in worker.queues:
                self._queue(name).worker_count += 1
            worker.join_free_lists(self.queues)  # each queue lists its workers with spare capacity

    def flush(self) -> None:
        """Write the changes that exist only in memory. Call this before the rows are committed."""
        self.flushed_queues |= self.dirty_queues
        for name in sorted(self.dirty_queues):
            queue = self.queues.get(name)
            self.rows.put(QUEUES + name.encode(), None if queue is None else queue.row.SerializeToString())
        for id_ in sorted(self.dirty_workers):
            worker = self.workers.get(id_)
            self.rows.put(_WORKERS + _ID.pack(id_), None if worker is None else worker.encode())
        self.usage.flush()
        self.finished.flush()
        self.schedule_counts.flush()
        self.write_totals()
        self.dirty_queues = set()
        self.dirty_workers = set()

    def write_totals(self) -> None:
        self.rows.put(TOTALS, self.totals.SerializeToString())

    def next_number(self) -> int:
        """Return the next value of the counter that numbers fencing tokens, timers and waiting tasks."""
        number = self.totals.number + 1
        self.totals.number = number
        return number

    # -- tasks ---------------------------------------------------------------------------------------

    @staticmethod
    def read(rows: Rows, task_id: str) -> Delivery | None:
        """Read a task's delivery from the rows, bypassing the state in memory."""
        value = rows.get(DELIVERIES + task_id.encode())
        return None if value is None else Delivery.FromString(value)

    def find(self, task_id: str) -> Delivery | None:
        """Return the delivery of a task, or None if the task has left the ledger or is unknown."""
        delivery = self.read(self.rows, task_id)
        if delivery is not None and delivery.holder != NO_WORKER:
            return self.running[delivery.number]
        return delivery

    def write(self, delivery: Delivery) -> None:
        """Store a delivery whose fields have changed."""
        self.rows.put(DELIVERIES + delivery.task_id.encode(), delivery.SerializeToString())

    def last_in_line(self, ordering_key: bytes) -> str | None:
        """Return the last unfinished task with this ordering key, if there is one."""
        last_task_id = self.rows.get(LAST_OF_ORDERING_KEY + ordering_key)
        return None if last_task_id is None else last_task_id.decode()

    def waiting_since(self, queue: Queue) -> int:
        """Return the time at which the queue's next task began to wait, or 0 if no task is waiting."""
        task_ids = [queue.first_waiting(self.rows)] if queue.row.waiting else []
        if queue.row.refused:
            task_ids.append(queue.row.refused_line.first)
        deliveries = [self.read(self.rows, task_id) for task_id in task_ids]
        return min([delivery.since for delivery in deliveries if delivery is not None], default=0)

    def first_waiting(self, queue: Queue) -> Delivery:
        """Return the delivery of the task that will be assigned next. The queue must have a waiting task."""
        delivery = self.read(self.rows, queue.first_waiting(self.rows))
        assert delivery is not None, f"a waiting task of {queue.name} has no delivery"
        return delivery

    # -- queues and workers --------------------------------------------------------------------------

    def _queue(self, name: str) -> Queue:
        """Return a queue, creating it in memory if needed. Commands must use `mark_edited`, which persists it."""
        queue = self.queues.get(name)
        if queue is None:
            queue = Queue(name, LedgerQueue())
            self.queues[name] = queue
        return queue

    def mark_edited(self, name: str) -> Queue:
        """Return a queue, creating it if needed, and have it examined and stored after the request."""
        queue = self.queues.get(name) or self._queue(name)  # the first lookup usually saves a call
        self.edited_queues[name] = queue
        return queue

    def edit_queue(self, name: str) -> LedgerQueue:
        """Like `mark_edited`, but returns the queue's stored row."""
        return self.mark_edited(name).row

    def set_subscription(self, name: str, subscription: Subscription | None) -> None:
        """Set or remove the subscription that fills a queue. The ledger only stores it."""
        row = self.mark_edited(name).row
        self.changed_subscriptions.add(name)
        if subscription is None:
            row.ClearField("source")
            self.subscriptions.pop(name, None)
        else:
            row.source.CopyFrom(subscription)
            self.subscriptions[name] = row.source

    def set_cursor(self, queue: Queue, owner: int, task_id: str | None) -> None:
        """Store a cursor, or with None delete an existing one."""
        row = _CURSORS + _ID.pack(owner) + queue.name.encode()
        if task_id is None:
            del queue.cursors[owner]
            self.cursor_count -= 1
            self.rows.put(row, None)
            return
        if owner not in queue.cursors:
            self.cursor_count += 1
        queue.cursors[owner] = task_id
        self.rows.put(row, task_id.encode())

    def remove_unused(self) -> None:
        """Remove the rows of unused queues. Earlier versions left such rows behind, on some members only."""
        for name in [name for name, queue in self.queues.items() if queue.is_unused]:
            del self.queues[name]
            self.dirty_queues.add(name)

    def mark_freed(self, worker: Worker) -> None:
        """Note that a worker may have gained capacity."""
        self.freed_workers[worker.id] = worker
        self.dirty_workers.add(worker.id)
        worker.join_free_lists(self.queues)

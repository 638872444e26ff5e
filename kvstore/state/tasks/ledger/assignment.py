"""Assigning tasks to workers. The ledger records which tasks wait, and which worker runs which task.

    enqueue --> waiting for a worker --> running under a fencing token --> unassign: removed
                   ^                             |
                   +---- delayed until a time <--+ enqueued again

A task waits in a queue until a worker of that queue has spare capacity. Each assignment draws a new fencing token, and
only the newest token can end the attempt, so a worker that was presumed dead does no harm when it returns. After every
request, `assign_waiting` assigns all tasks that can be assigned, so workers never poll. If a limit has stopped that
early, `unblocked_queues` names the queues that need another request.

Tasks may have an ordering key (`order`). Tasks with the same key run one at a time, in order of arrival. Each task
links to the next one, which is enqueued when its predecessor has finished.

The ledger is deterministic: the caller passes the time as `now`, in nanoseconds, and provides the rows. Queues, workers
and running tasks are also kept in memory. Only the first few waiting tasks of each queue are, so a backlog of millions
costs no extra memory. Every member must make the same decisions, including one that has just restarted, so no decision
may depend on what happens to be cached.

    d ID                          -> Delivery
    w QUEUE ~PRIORITY NUMBER      -> ID               a waiting task: highest priority first, then oldest first
    t TIME NUMBER                 -> KIND and ID      a timer (timer_rows.py)
    h ID                                              the task is running
    l ORDER                       -> ID               the last task with this ordering key
    o WORKER                      -> LedgerHolder
    q QUEUE                       -> LedgerQueue
    n                             -> LedgerTotals

A Delivery is the record of one task. Two of its fields depend on the task's state:

                 `number`                   `at`
    waiting      its rank in the queue      0
    delayed      the number of its timer    when it becomes ready
    running      its fencing token          when its run timeout (`hold_ms`) expires, or 0

`item` is the task's id, and `holder` its worker. `is_behind` says that the task waits for a predecessor with its
ordering key, and `listing` locates its rows in the index of tasks (index.py).
"""

from collections.abc import Iterable
from heapq import heappop, heappush, heapreplace
from struct import Struct
from typing import Final, final

from kvstore.mvcc.encoding import field
from kvstore.pb.tasks_pb2 import DELAYED, WAITING, Delivery, LedgerHolder, LedgerQueue, LedgerTotals, Subscription
from kvstore.state.tasks.ledger.deliveries import NO_DELAY, NO_TIMEOUT, NO_WORKER
from kvstore.state.tasks.ledger.index import ABSENT, PRESENT, is_run, write_rows
from kvstore.state.tasks.ledger.queue_state import Queue, Worker
from kvstore.state.tasks.ledger.storage import Rows, all_rows
from kvstore.state.tasks.ledger.usage import FINISHED, SCHEDULE_COUNTS, Usage
from kvstore.state.tasks.timer_rows import DELIVERY, MILLISECOND, timer_row
from raft.varint import varint

DELIVERIES: Final = b"d"  # row prefixes
RUNNING_TASKS: Final = b"h"
SHARE: Final = 10  # each queue may run this many tasks even when the global limit is reached

TOTALS: Final = b"n"
_LAST_OF_ORDERING_KEY: Final = b"l"
_QUEUES: Final = b"q"
_WORKERS: Final = b"o"
_ID: Final = Struct(">q")
_ITEM_TAG: Final = b"\x12"  # the protobuf tag of Delivery.item
_FIRST_ATTEMPT: Final = b"\x20\x01\x28"  # Delivery.attempt = 1, and the tag of Delivery.number
_NO_LIMIT: Final = 2**60
_OPENED_MAX: Final = 1000  # maximum number of queues that `unblocked_queues` returns


def _worker_row(worker: int) -> bytes:
    return _WORKERS + _ID.pack(worker)


def _run_deadline(delivery: Delivery, now: int) -> int:
    return now + delivery.hold_ms * MILLISECOND if delivery.hold_ms else NO_TIMEOUT


def _set_worker(delivery: Delivery, worker: Worker, now: int) -> None:
    """Give the task to a worker. Its run timeout begins now, unless the worker will report the start."""
    delivery.holder = worker.id
    if worker.row.reports_starts:
        delivery.awaits_start = True
        delivery.at = NO_TIMEOUT
    else:
        delivery.at = _run_deadline(delivery, now)


@final
class Ledger:
    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._starts_left = _NO_LIMIT
        self._running_max = _NO_LIMIT
        self.load()  # sets all other attributes; it runs again when a snapshot replaces the rows

    def set_limits(self, starts: int, running: int) -> None:
        """Allow at most `starts` more assignments. Once `running` tasks are running, cap each queue at SHARE tasks."""
        self._starts_left = starts
        self._running_max = running

    def _is_within_running_limit(self, queue: Queue) -> bool:
        return len(self.running) < self._running_max or queue.running < SHARE

    def _may_start(self, queue: Queue, now: int) -> bool:
        """Whether the queue may assign a task now.

        If only a global limit prevents it, remember that, so that `unblocked_queues` examines all queues.
        """
        if not queue.is_open(now):
            return False
        if self._starts_left and self._is_within_running_limit(queue):
            return True
        self._may_have_hit_limit = True
        return False

    def load(self) -> None:
        """Rebuild the state in memory from the rows."""
        totals = self._rows.get(TOTALS)
        self.totals = LedgerTotals() if totals is None else LedgerTotals.FromString(totals)
        self.usage = Usage(self._rows)
        self.finished = Usage(self._rows, FINISHED)
        self.schedule_counts = Usage(self._rows, SCHEDULE_COUNTS)
        self.queues: dict[str, Queue] = {}
        self.workers: dict[int, Worker] = {}
        self.running: dict[int, Delivery] = {}  # by fencing token
        self.assigned: list[Delivery] = []  # the assignments since the caller last reset this list
        self.flushed_queues: set[str] = set()  # the queues whose rows were written since the caller last reset this
        self._edited_queues: dict[str, Queue] = {}  # queues that the request has changed
        self._freed_workers: dict[int, Worker] = {}  # workers that may have gained capacity in this request
        self._dirty_queues: set[str] = set()  # the queues whose rows `flush` must write
        self._dirty_workers: set[int] = set()
        self._may_have_hit_limit = True  # whether a global limit (see `set_limits`) may have held back a task
        self.subscriptions: dict[str, Subscription] = {}  # by queue
        # The tests of released versions read these two dictionaries under their former names.
        self.held = self.running
        self.sources = self.subscriptions

        for row, value in all_rows(self._rows, _QUEUES):
            name = row.removeprefix(_QUEUES).decode()
            self.queues[name] = Queue(name, LedgerQueue.FromString(value))
            if self.queues[name].row.HasField("source"):
                self.subscriptions[name] = self.queues[name].row.source
        # The queues whose subscription was added, removed or changed since the caller last reset this set.
        self.changed_subscriptions = set(self.subscriptions)
        self._rate_limited = {name: queue for name, queue in self.queues.items() if queue.row.rate}
        self._load_workers()

    def _load_workers(self) -> None:
        for row, value in all_rows(self._rows, _WORKERS):
            (id_,) = _ID.unpack(row.removeprefix(_WORKERS))
            self.workers[id_] = Worker(id_, LedgerHolder.FromString(value))
        for row, _ in all_rows(self._rows, RUNNING_TASKS):
            delivery = self.read(self._rows, row.removeprefix(RUNNING_TASKS).decode())
            assert delivery is not None, f"a running task has no delivery: {row!r}"
            self.running[delivery.number] = delivery
            self.workers[delivery.holder].attempts[delivery.number] = delivery
            self._queue(delivery.queue).running += 1
        for worker in self.workers.values():
            for name in worker.queues:
                self._queue(name).worker_count += 1
            self._add_to_free_lists(worker)

    def _queue(self, name: str) -> Queue:
        """Return a queue, creating it in memory if needed. Commands must use `edit_queue`, which persists it."""
        queue = self.queues.get(name)
        if queue is None:
            queue = self.queues[name] = Queue(name, LedgerQueue())
        return queue

    def next_number(self) -> int:
        """Return the next value of the counter that numbers fencing tokens, timers and waiting tasks."""
        number = self.totals.number = self.totals.number + 1
        return number

    @staticmethod
    def read(rows: Rows, task_id: str) -> Delivery | None:
        """Read a task's delivery from the rows, bypassing the state in memory."""
        value = rows.get(DELIVERIES + task_id.encode())
        return None if value is None else Delivery.FromString(value)

    def find(self, task_id: str) -> Delivery | None:
        """Return the delivery of a task, or None if the task has left the ledger or is unknown."""
        delivery = self.read(self._rows, task_id)
        if delivery is not None and delivery.holder != NO_WORKER:
            return self.running[delivery.number]
        return delivery

    def write(self, delivery: Delivery) -> None:
        """Store a delivery whose fields have changed."""
        self._rows.put(DELIVERIES + delivery.item.encode(), delivery.SerializeToString())

    def _update_index(self, delivery: Delivery, state: int, value: bytes | None) -> None:
        if listing := delivery.listing:
            write_rows(self._rows, listing, delivery.queue, delivery.item, state, value)

    # -- waiting tasks -------------------------------------------------------------------------------

    def enqueue(self, delivery: Delivery, now: int) -> None:
        """Enqueue the task. It is assigned as soon as a worker has capacity, but not before `delivery.at`."""
        queue = self._mark_edited(delivery.queue)
        if delivery.is_behind:
            queue.row.behind -= 1
            delivery.is_behind = False
        delivery.holder = NO_WORKER
        delivery.awaits_start = False
        number = delivery.number = self.next_number()

        if delivery.at > now:
            queue.row.delayed += 1
            self._rows.put(timer_row(delivery.at, number), DELIVERY + delivery.item.encode())
            self._update_index(delivery, DELAYED, PRESENT)
            self.write(delivery)
            return

        delivery.at = NO_DELAY
        delivery.since = now
        if delivery.HasField("task") and delivery.task.is_suspended:
            delivery.task.is_suspended = False
            delivery.task.progress = ""
        if not queue.row.waiting:
            worker = self._next_worker(queue)
            if worker is not None and self._may_start(queue, now):
                self._assign(delivery, queue, worker, now)
                return

        queue.add_waiting(self._rows, delivery)
        write_rows(self._rows, delivery.listing, queue.name, delivery.item, WAITING, PRESENT)
        self.write(delivery)

    def enqueue_new(self, name: str, task_ids: list[str], run_timeout_ms: int, now: int) -> None:
        """Enqueue new tasks whose only option is a run timeout. This is a faster equivalent of calling `enqueue`."""
        queue = self._mark_edited(name)
        has_limits = bool(queue.row.rate or queue.row.concurrency)
        assigned = 0
        if not has_limits and not queue.row.waiting and queue.is_open(now):
            assigned = self._assign_new(queue, task_ids, run_timeout_ms, now)
        for task_id in task_ids[assigned:]:
            self.enqueue(Delivery(queue=name, item=task_id, hold_ms=run_timeout_ms), now)

    def _assign_new(self, queue: Queue, task_ids: list[str], run_timeout_ms: int, now: int) -> int:
        """Assign new tasks while workers have capacity, and return how many were assigned.

        Each Delivery is encoded by hand and then parsed, which is much faster than setting its fields one by one.
        """
        leading_fields = Delivery(queue=queue.name).SerializeToString()
        token = self.totals.number
        count = 0
        trailing_fields: dict[int, bytes] = {}  # by worker: the encoded fields after `number`
        for task_id in task_ids:
            worker = self._next_worker(queue)
            if worker is None:
                break
            if not self._starts_left or not self._is_within_running_limit(queue):
                break
            if worker.id not in trailing_fields:
                trailing = Delivery(hold_ms=run_timeout_ms, since=now)
                _set_worker(trailing, worker, now)
                trailing_fields[worker.id] = trailing.SerializeToString()
            # Use up two numbers, as `enqueue` does: one for the rank in the queue, and one for the fencing token.
            token += 2
            count += 1
            id_ = task_id.encode()
            encoded = b"".join(
                [leading_fields, field(_ITEM_TAG, id_), _FIRST_ATTEMPT, varint(token), trailing_fields[worker.id]]
            )
            self._record_assignment(Delivery.FromString(encoded), encoded, id_, token, queue, worker)
        if count:
            self.totals.number = queue.row.served = token
        return count

    def enqueue_in_order(self, delivery: Delivery, now: int) -> None:
        """Enqueue the task once all earlier tasks with the same ordering key have finished."""
        last_task_id = self._rows.get(_LAST_OF_ORDERING_KEY + delivery.order)
        self._rows.put(_LAST_OF_ORDERING_KEY + delivery.order, delivery.item.encode())
        if last_task_id is None:
            self.enqueue(delivery, now)
            return

        predecessor = self.find(last_task_id.decode())
        assert predecessor is not None, f"the last task of an ordering key has no delivery: {last_task_id!r}"
        predecessor.next = delivery.item
        self.write(predecessor)
        self._mark_edited(delivery.queue).row.behind += 1
        delivery.is_behind = True
        self.write(delivery)

    def last_in_line(self, ordering_key: bytes) -> str | None:
        """Return the last unfinished task with this ordering key, if there is one."""
        last_task_id = self._rows.get(_LAST_OF_ORDERING_KEY + ordering_key)
        return None if last_task_id is None else last_task_id.decode()

    def pass_to_successor(self, finished: Delivery) -> Delivery | None:
        """Return the successor of a finished task with an ordering key. The caller enqueues or withdraws it."""
        if not finished.next:
            self._rows.put(_LAST_OF_ORDERING_KEY + finished.order, None)
            return None
        successor = self.read(self._rows, finished.next)
        assert successor is not None, f"the next task has no delivery: {finished.next}"
        return successor

    def withdraw(self, delivery: Delivery) -> None:
        """Remove a waiting or delayed task. A task with an ordering key must have no unfinished predecessor."""
        queue = self._mark_edited(delivery.queue)
        if delivery.is_behind:
            queue.row.behind -= 1
        elif delivery.at != NO_DELAY:
            queue.row.delayed -= 1
            self._rows.drop(timer_row(delivery.at, delivery.number))
            self._update_index(delivery, DELAYED, ABSENT)
        else:
            queue.remove_waiting(self._rows, delivery)
            self._update_index(delivery, WAITING, ABSENT)
        self._rows.put(DELIVERIES + delivery.item.encode(), None)

    def enqueue_delayed(self, timer: bytes, task_id: str, now: int) -> None:
        """Enqueue a delayed task whose DELIVERY timer has fired. The caller has dropped the timer."""
        delivery = self.read(self._rows, task_id)
        if delivery is None or delivery.holder != NO_WORKER:
            return
        if timer != timer_row(delivery.at, delivery.number):
            return  # the task has been enqueued again since the timer was set
        self._mark_edited(delivery.queue).row.delayed -= 1
        self._update_index(delivery, DELAYED, ABSENT)
        self.enqueue(delivery, now)

    def waiting_since(self, queue: Queue) -> int:
        """Return the time at which the queue's next task began to wait, or 0 if no task is waiting."""
        if not queue.row.waiting:
            return 0
        delivery = self.read(self._rows, queue.first_waiting(self._rows))
        return 0 if delivery is None else delivery.since

    def first_waiting(self, queue: Queue) -> Delivery:
        """Return the task that will be assigned next. The queue must have a waiting task."""
        delivery = self.read(self._rows, queue.first_waiting(self._rows))
        assert delivery is not None, f"a waiting task of {queue.name} has no delivery"
        return delivery

    # -- workers -------------------------------------------------------------------------------------

    def register_worker(self, id_: int, queues: Iterable[str], capacity: int, stream: int = 0, user: str = "") -> None:
        """Register a worker, or update its queues and capacity.

        `stream` identifies the worker's connection. `user` becomes the worker's owner, unless it already has one.
        """
        worker = self.workers.get(id_)
        if worker is None:
            worker = self.workers[id_] = Worker(id_, LedgerHolder(last=self.next_number()))
        for name in worker.queues:
            self._mark_edited(name).worker_count -= 1

        before = worker.row
        worker.row = LedgerHolder(
            queues=queues,
            capacity=capacity,
            stream=stream,
            user=before.user or user,
            reports_starts=before.reports_starts,
        )
        worker.queues = tuple(worker.row.queues)
        worker.capacity = capacity
        for name in worker.queues:
            self._mark_edited(name).worker_count += 1
        self._mark_freed(worker)

    def remove_worker(self, id_: int) -> list[Delivery]:
        """Remove a worker. Unassigns and returns the tasks that it was running."""
        worker = self.workers[id_]
        deliveries = [self.unassign(token) for token in sorted(worker.attempts)]
        for name in worker.queues:
            self._mark_edited(name).worker_count -= 1
        del self.workers[id_]
        self._freed_workers.pop(id_, None)
        self._dirty_workers.add(id_)
        return deliveries

    def start(self, token: int, now: int) -> None:
        """Note that the worker has started an assigned task, and start the task's run timeout."""
        delivery = self.running.get(token)
        if delivery is not None and delivery.awaits_start:
            delivery.awaits_start = False
            delivery.at = _run_deadline(delivery, now)
            self.write(delivery)

    def unassign(self, token: int) -> Delivery:
        """Take a task back from its worker. The task leaves the ledger unless it is enqueued again."""
        delivery = self.running.pop(token)
        worker = self.workers[delivery.holder]
        del worker.attempts[token]
        self._mark_freed(worker)
        self._mark_edited(delivery.queue).running -= 1
        task_id = delivery.item.encode()
        self._rows.put(RUNNING_TASKS + task_id, None)
        self._rows.put(DELIVERIES + task_id, None)
        return delivery

    def _mark_freed(self, worker: Worker) -> None:
        self._freed_workers[worker.id] = worker
        self._dirty_workers.add(worker.id)
        self._add_to_free_lists(worker)

    def overdue(self, now: int) -> list[int]:
        """Return the tokens of the attempts whose run timeout has expired."""
        return [token for token, delivery in self.running.items() if NO_TIMEOUT < delivery.at <= now]

    def unblocked_queues(self, now: int) -> list[str]:
        """Return the queues that were blocked by a rate limit or a global limit but can now assign a task."""
        queues = self.queues if self._may_have_hit_limit else self._rate_limited
        waiting = [queue for queue in queues.values() if queue.row.waiting and queue.is_open(now)]
        ready = [queue for queue in waiting if self._next_worker(queue) is not None]
        if not ready:
            self._may_have_hit_limit = False
        return [queue.name for queue in ready if self._is_within_running_limit(queue)][:_OPENED_MAX]

    def _assign(self, delivery: Delivery, queue: Queue, worker: Worker, now: int) -> None:
        token = self.next_number()
        delivery.number = token
        queue.row.served = token
        delivery.attempt += 1
        listing = delivery.listing
        if listing:
            is_resumed_run = is_run(listing) and delivery.started != 0
            if not is_resumed_run:
                delivery.started = now
        _set_worker(delivery, worker, now)
        if queue.row.rate:
            # `next` is the time at which the rate limit allows the next start.
            queue.row.next = max(queue.row.next, now) + queue.interval
        self._record_assignment(delivery, delivery.SerializeToString(), delivery.item.encode(), token, queue, worker)

    def _record_assignment(
        self, delivery: Delivery, encoded: bytes, task_id: bytes, token: int, queue: Queue, worker: Worker
    ) -> None:
        """Record an assignment, in memory and in the rows. `encoded` is the serialized `delivery`."""
        self._starts_left -= 1
        self.running[token] = worker.attempts[token] = delivery
        self._rows.put(RUNNING_TASKS + task_id, b"")
        self._rows.put(DELIVERIES + task_id, encoded)
        worker.last_token = token
        self._dirty_workers.add(worker.id)
        queue.running += 1
        self.assigned.append(delivery)

    # -- assignment ----------------------------------------------------------------------------------

    def edit_queue(self, name: str) -> LedgerQueue:
        """Mark a queue as changed, so that `assign_waiting` examines it, and return its row."""
        return self._mark_edited(name).row

    def set_subscription(self, name: str, subscription: Subscription | None) -> None:
        """Set or remove the subscription that fills a queue. The ledger only stores it."""
        row = self._mark_edited(name).row
        self.changed_subscriptions.add(name)
        if subscription is None:
            row.ClearField("source")
            self.subscriptions.pop(name, None)
        else:
            row.source.CopyFrom(subscription)
            self.subscriptions[name] = row.source

    def assign_waiting(self, now: int) -> None:
        """Assign waiting tasks to workers with spare capacity. Call this at the end of each request."""
        for worker in self._freed_workers.values():
            while worker.has_room:
                queue = self._next_queue(worker, now)
                if queue is None:
                    break
                self._assign_first(queue, worker, now)

        for name, queue in self._edited_queues.items():
            while queue.free_workers and queue.row.waiting:
                free_worker = self._next_worker(queue)
                if free_worker is None or not self._may_start(queue, now):
                    break
                self._assign_first(queue, free_worker, now)
            if queue.row.rate:
                self._rate_limited[name] = queue
            elif self._rate_limited:
                self._rate_limited.pop(name, None)
            if not queue.worker_count and queue.is_unused:
                del self.queues[name]
            self._dirty_queues.add(name)
        self._edited_queues = {}
        self._freed_workers = {}

    def remove_unused(self) -> None:
        """Remove the rows of unused queues. Earlier versions left such rows behind, on some members only."""
        for name in [name for name, queue in self.queues.items() if queue.is_unused]:
            del self.queues[name]
            self._dirty_queues.add(name)

    def _assign_first(self, queue: Queue, worker: Worker, now: int) -> None:
        task_id = queue.take_waiting(self._rows)
        delivery = self.read(self._rows, task_id)
        assert delivery is not None, f"a waiting task has no delivery: {task_id}"
        self._edited_queues[queue.name] = queue
        write_rows(self._rows, delivery.listing, queue.name, task_id, WAITING, ABSENT)
        self._assign(delivery, queue, worker, now)

    def _next_queue(self, worker: Worker, now: int) -> Queue | None:
        """Return the least recently served of the worker's queues that can start a task."""
        best: Queue | None = None
        for name in worker.queues:
            queue = self.queues[name]
            if not queue.row.waiting:
                continue
            is_earlier = best is None or queue.row.served < best.row.served
            if is_earlier and self._may_start(queue, now):
                best = queue
        return best

    def _add_to_free_lists(self, worker: Worker) -> None:
        """If the worker has capacity, add it to the free list of its queues. `_next_worker` drops stale entries."""
        if worker.has_room:
            for name in worker.queues:
                queue = self.queues[name]
                if worker.id not in queue.free_worker_ids:
                    queue.free_worker_ids.add(worker.id)
                    heappush(queue.free_workers, (worker.last_token, worker.id))

    def _next_worker(self, queue: Queue) -> Worker | None:
        """Return the queue's worker that has gone longest without an assignment, among those with spare capacity."""
        free = queue.free_workers
        while free:
            last_token, id_ = free[0]
            worker = self.workers.get(id_)
            if worker is None or not worker.has_room or queue.name not in worker.queues:
                heappop(free)
                queue.free_worker_ids.discard(id_)
            elif worker.last_token != last_token:
                heapreplace(free, (worker.last_token, id_))
            else:
                return worker
        return None

    def _mark_edited(self, name: str) -> Queue:
        queue = self._edited_queues[name] = self.queues.get(name) or self._queue(name)
        return queue

    # -- rows ----------------------------------------------------------------------------------------

    @property
    def is_changed(self) -> bool:
        """Whether there is anything to flush, even if no row has been written yet."""
        return bool(self._dirty_queues or self._dirty_workers)

    def flush(self) -> None:
        """Write the changes that exist only in memory. Call this before the rows are committed."""
        self.flushed_queues |= self._dirty_queues
        for name in sorted(self._dirty_queues):
            queue = self.queues.get(name)
            self._rows.put(_QUEUES + name.encode(), None if queue is None else queue.row.SerializeToString())
        for id_ in sorted(self._dirty_workers):
            worker = self.workers.get(id_)
            self._rows.put(_worker_row(id_), None if worker is None else worker.encode())
        self.usage.flush()
        self.finished.flush()
        self.schedule_counts.flush()
        self.write_totals()
        self._dirty_queues = set()
        self._dirty_workers = set()

    def write_totals(self) -> None:
        self._rows.put(TOTALS, self.totals.SerializeToString())

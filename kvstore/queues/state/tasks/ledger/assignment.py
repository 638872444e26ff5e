"""Assigning tasks to workers.

    enqueue --> waiting for a worker --> running under a fencing token --> unassign: removed
                   ^                             |
                   +---- delayed until a time <--+ enqueued again

A task waits in a queue until a worker of that queue has spare capacity. Each assignment draws a new fencing token, and
only the newest token can end the attempt, so a worker that was presumed dead does no harm when it returns. After every
request, `assign_waiting` assigns all tasks that can be assigned, so workers never poll.

A Delivery is the record of one task. `holder` is its worker. Two fields depend on its state:

              number                  due_time
    delayed   its timer's number      the end of the delay
    waiting   its rank in the queue   NO_DELAY
    running   its fencing token       the end of the run timeout

An index lists the tasks by state. `write_rows` adds a task to it (PRESENT) or removes it (ABSENT), at the position
that the task's `listing` gives.

Every member must make the same decisions, even after a restart, so none may depend on what happens to be cached.
"""

from typing import Final, final

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import DELAYED, WAITING, Delivery
from kvstore.queues.state.tasks.ledger import refusals
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, NO_WORKER, is_overdue, set_worker
from kvstore.queues.state.tasks.ledger.index import ABSENT, PRESENT, is_run, write_rows
from kvstore.queues.state.tasks.ledger.keys import Key
from kvstore.queues.state.tasks.ledger.queue_state import Queue, Worker
from kvstore.queues.state.tasks.ledger.state import DELIVERIES, RUNNING_TASKS, LedgerState
from kvstore.queues.state.tasks.ledger.storage import Rows
from kvstore.queues.state.tasks.timer_rows import DELIVERY, timer_row

SHARE: Final = 10  # each queue may run this many tasks even when the global limit is reached
_NO_LIMIT: Final = 2**60
_UNBLOCKED_MAX: Final = 1000  # maximum number of queues that `unblocked_queues` returns
SWEEP_MAX: Final = 256  # how many of a queue's refused tasks a sweep visits in one request


@final
class Ledger(LedgerState):
    """The queues, workers and unfinished tasks, with the operations that move a task between the states above."""

    def __init__(self, rows: Rows) -> None:
        self.level = 0  # the feature level of the current log entry
        self.starts_left = _NO_LIMIT  # how many more tasks the current log entry may assign
        self.running_max = _NO_LIMIT  # once this many tasks are running, each queue is capped at SHARE tasks
        super().__init__(rows)

    def load(self) -> None:
        """Build the state in memory. The constructor calls this, and so does the installation of a snapshot."""
        super().load()
        self.assigned: list[Delivery] = []  # the assignments since the caller last reset this list
        # These two spare `unblocked_queues` from examining all queues.
        self._rate_limited = {name: queue for name, queue in self.queues.items() if queue.row.rate}
        self._may_have_hit_limit = True  # whether `starts_left` or `running_max` may have held back a task

    # -- waiting -------------------------------------------------------------------------------------

    def enqueue(self, delivery: Delivery, now: int) -> None:
        """Enqueue the task. It is assigned as soon as a worker has capacity, but not before `delivery.due_time`."""
        queue = self.mark_edited(delivery.queue)
        if delivery.is_behind:  # it has waited for an earlier task with its ordering key
            queue.row.behind -= 1
            delivery.is_behind = False
        delivery.holder = NO_WORKER
        delivery.awaits_start = False
        number = self.next_number()
        delivery.number = number

        if delivery.due_time > now:
            queue.row.delayed += 1
            self.rows.put(timer_row(delivery.due_time, number), DELIVERY + delivery.task_id.encode())
            write_rows(self.rows, delivery.listing, delivery.queue, delivery.task_id, DELAYED, PRESENT)
            self.write(delivery)
            return

        delivery.due_time = NO_DELAY
        delivery.since = now  # when it began to wait for a worker
        if delivery.HasField("task") and delivery.task.is_suspended:  # a workflow run wakes up
            delivery.task.is_suspended = False
            delivery.task.progress = ""
        key = Key(self, queue, delivery.key) if delivery.key else None
        is_held_by_key = key is not None and (key.has_waiting_tasks or not key.may_start(delivery))
        if not (queue.row.waiting or queue.cursors or is_held_by_key):  # no task is ahead, so it may start at once
            worker = queue.next_worker(self.workers)
            if worker is not None and worker.id in self.freed_workers and self._has_other_work(worker, now):
                worker = None  # its queues must take turns, or a chain of follow-up tasks would keep the slot
            if worker is not None and self._may_start(queue, now):
                self._assign(delivery, queue, key, worker, now)
                return
        self._add_waiting(delivery, queue, key)

    def _has_other_work(self, worker: Worker, now: int) -> bool:
        return self.level >= levels.OTHER_WORKERS and self._next_queue(worker, now) is not None

    def enqueue_behind(self, delivery: Delivery, waiting: Delivery) -> None:
        """Enqueue a due task right behind a waiting one of the same key and priority. Neither may have started."""
        queue = self.mark_edited(delivery.queue)
        delivery.due_time = NO_DELAY
        delivery.since = waiting.since
        delivery.number = waiting.number
        delivery.generation = waiting.generation + 1
        key = Key(self, queue, delivery.key) if delivery.key else None
        self._add_waiting(delivery, queue, key, "" if waiting.is_refused else waiting.task_id)

    def _add_waiting(self, delivery: Delivery, queue: Queue, key: Key | None, behind_id: str = "") -> None:
        if key is None:
            queue.add_waiting(self.rows, delivery)
        else:
            key.add_waiting(delivery, behind_id)
            key.save()
        write_rows(self.rows, delivery.listing, queue.name, delivery.task_id, WAITING, PRESENT)
        self.write(delivery)

    def enqueue_delayed(self, timer: bytes, task_id: str, now: int) -> None:
        """Enqueue a delayed task whose DELIVERY timer has fired. The caller has dropped the timer."""
        delivery = self.read(self.rows, task_id)
        if delivery is None or delivery.holder != NO_WORKER:
            return
        if timer != timer_row(delivery.due_time, delivery.number):
            return  # the task has been enqueued again since the timer was set
        self.mark_edited(delivery.queue).row.delayed -= 1
        write_rows(self.rows, delivery.listing, delivery.queue, delivery.task_id, DELAYED, ABSENT)
        self.enqueue(delivery, now)

    def withdraw(self, delivery: Delivery) -> None:
        """Remove a waiting or delayed task. A task with an ordering key must have no unfinished predecessor."""
        queue = self.mark_edited(delivery.queue)
        if delivery.is_behind:
            queue.row.behind -= 1
        elif delivery.due_time != NO_DELAY:
            queue.row.delayed -= 1
            self.rows.drop(timer_row(delivery.due_time, delivery.number))
            write_rows(self.rows, delivery.listing, delivery.queue, delivery.task_id, DELAYED, ABSENT)
        else:
            if delivery.is_refused:
                refusals.remove_refused(self, queue, delivery)
            elif delivery.key:
                key = Key(self, queue, delivery.key)
                key.remove_waiting(delivery, uses_turn=False)
                key.save()
            else:
                queue.remove_waiting(self.rows, delivery)
            write_rows(self.rows, delivery.listing, delivery.queue, delivery.task_id, WAITING, ABSENT)
        self.rows.put(DELIVERIES + delivery.task_id.encode(), None)

    # -- running -------------------------------------------------------------------------------------

    def assign_waiting(self, now: int) -> None:
        """Assign waiting tasks to workers with spare capacity. Call this at the end of each request."""
        if self.cursor_count:
            self._attend_to_refused(now)

        # First fill the workers that have gained capacity.
        for worker in self.freed_workers.values():
            while worker.has_room:
                queue = self._next_queue(worker, now)
                if queue is None:
                    break
                if worker.id in queue.cursors:
                    self._offer_refused(queue, worker, now)
                else:
                    self._assign_first(queue, worker, now)

        # Then find workers for the queues that have changed.
        for name, queue in self.edited_queues.items():
            while queue.free_workers and queue.row.waiting:
                free_worker = queue.next_worker(self.workers)
                if free_worker is None or not self._may_start(queue, now):
                    break
                self._assign_first(queue, free_worker, now)

            # The request may also have changed the queue's rate limit, or left the queue unused.
            if queue.row.rate:
                self._rate_limited[name] = queue
            elif self._rate_limited:  # usually empty, which saves the call
                self._rate_limited.pop(name, None)
            if not queue.worker_count and queue.is_unused:
                del self.queues[name]
            self.dirty_queues.add(name)
        self.edited_queues = {}
        self.freed_workers = {}

    def _next_queue(self, worker: Worker, now: int) -> Queue | None:
        """Return the least recently served of the worker's queues that can start a task."""
        best: Queue | None = None
        for name in worker.queues:
            queue = self.queues[name]
            if not queue.row.waiting and worker.id not in queue.cursors:
                continue
            is_earlier = best is None or queue.row.served < best.row.served  # `served` is its latest fencing token
            if is_earlier and self._may_start(queue, now):
                best = queue
        return best

    def _assign_first(self, queue: Queue, worker: Worker, now: int) -> None:
        task_id = queue.first_waiting(self.rows)
        delivery = self.read(self.rows, task_id)
        assert delivery is not None, f"a waiting task has no delivery: {task_id}"
        self.edited_queues[queue.name] = queue

        has_keys = queue.row.keyed != 0
        key = Key(self, queue, delivery.key) if has_keys and delivery.key else None
        if key is None:
            queue.remove_first(self.rows)
            if has_keys:
                queue.set_keyless_turn(delivery.priority, self.next_number())
        elif key.may_start(delivery):
            key.remove_waiting(delivery, uses_turn=True)
        else:
            key.save()  # withdraws the offer, which was made under a higher limit
            self.starts_left -= 1  # there may be more such keys than one entry can visit
            return
        write_rows(self.rows, delivery.listing, queue.name, task_id, WAITING, ABSENT)
        self._assign(delivery, queue, key, worker, now)

    def hand_over(self, delivery: Delivery, workers: list[Worker], now: int) -> bool:
        """Assign a task that was just unassigned to one of these workers. Returns False if none can start it now.

        Only levels below levels.OTHER_WORKERS do this.
        """
        queue = self.mark_edited(delivery.queue)
        free_workers = [(worker.last_token, worker.id) for worker in workers if worker.has_room]
        if not free_workers or not self._may_start(queue, now):
            return False
        _, worker_id = min(free_workers)
        delivery.attempt -= 1  # it stays the same attempt
        delivery.awaits_start = False
        self._assign(delivery, queue, None, self.workers[worker_id], now)  # its key has counted it already
        return True

    def _assign(self, delivery: Delivery, queue: Queue, key: Key | None, worker: Worker, now: int) -> None:
        if key is not None:
            key.count_start(delivery)
            key.save()
        token = self.next_number()
        delivery.number = token
        queue.row.served = token  # tokens only grow, so this orders the queues by their last assignment
        delivery.attempt += 1
        listing = delivery.listing
        if listing:  # only a task that is listed in the index has a start time
            is_resumed_run = is_run(listing) and delivery.started != 0
            if not is_resumed_run:
                delivery.started = now
        set_worker(delivery, worker, now)
        if queue.row.rate:
            # `next` is the time at which the rate limit allows the next start.
            queue.row.next = max(queue.row.next, now) + queue.interval
        self.record_assignment(delivery, delivery.SerializeToString(), delivery.task_id.encode(), token, queue, worker)

    def record_assignment(
        self, delivery: Delivery, encoded: bytes, task_id: bytes, token: int, queue: Queue, worker: Worker
    ) -> None:
        """Record an assignment, in memory and in the rows.

        `encoded`, `task_id` and `token` all follow from `delivery`. The caller has them, and protobuf is slow to read.
        """
        self.starts_left -= 1
        self.running[token] = delivery
        worker.attempts[token] = delivery
        self.rows.put(RUNNING_TASKS + task_id, b"")
        self.rows.put(DELIVERIES + task_id, encoded)
        worker.last_token = token
        self.dirty_workers.add(worker.id)
        queue.running += 1
        self.assigned.append(delivery)

    def unassign(self, token: int) -> Delivery:
        """Take a task back from its worker. The task leaves the ledger unless it is enqueued again."""
        delivery = self.running.pop(token)
        worker = self.workers[delivery.holder]
        del worker.attempts[token]
        self.mark_freed(worker)
        self.mark_edited(delivery.queue).running -= 1
        task_id = delivery.task_id.encode()
        self.rows.put(RUNNING_TASKS + task_id, None)
        self.rows.put(DELIVERIES + task_id, None)
        return delivery

    def release_key(self, finished: Delivery) -> None:
        """Stop counting a task for the limit of its key."""
        key = Key(self, self.mark_edited(finished.queue), finished.key)
        key.count_finish()
        key.save()

    def overdue(self, now: int) -> list[int]:
        """Return the tokens of the attempts whose run timeout has expired."""
        return [token for token, delivery in self.running.items() if is_overdue(delivery, now)]

    # -- refused tasks (refusals.py) -----------------------------------------------------------------

    def enqueue_refused(self, delivery: Delivery, untried: list[Worker], now: int) -> None:
        """Let a task that was just unassigned wait for the next slot of an untried worker, which may also be new."""
        queue = self.mark_edited(delivery.queue)
        delivery.holder = NO_WORKER
        delivery.awaits_start = False
        delivery.due_time = NO_DELAY
        delivery.since = now
        refusals.add_refused(self, queue, delivery, untried)
        write_rows(self.rows, delivery.listing, queue.name, delivery.task_id, WAITING, PRESENT)
        self.write(delivery)

    def _attend_to_refused(self, now: int) -> None:
        """Advance the sweeps, and have the workers filled first for which refused tasks may be waiting.

        Otherwise the other workers could use up a queue's limits for as long as it has a backlog.
        """
        awaited: dict[int, Worker] = {}
        for queue in list(self.edited_queues.values()):
            self._sweep(queue, now)
            for _, id_ in sorted([(worker.last_token, worker.id) for worker in self._free_awaited_workers(queue)]):
                awaited[id_] = self.workers[id_]
        self.freed_workers = awaited | self.freed_workers

    def _free_awaited_workers(self, queue: Queue) -> list[Worker]:
        return [self.workers[id_] for id_ in queue.cursors if id_ != refusals.SWEEP and self.workers[id_].has_room]

    def _offer_refused(self, queue: Queue, worker: Worker, now: int) -> None:
        """Assign the next refused task, or pass it. It has had its turn, so only a higher priority goes before it."""
        delivery = refusals.next_refused(self, queue, worker.id)
        if worker.id in refusals.refusers(delivery):
            refusals.move_cursor(self, queue, worker.id, delivery.task_id)
            self.starts_left -= 1  # there may be more such tasks than one entry can visit
        elif queue.row.waiting and self.first_waiting(queue).priority > delivery.priority:
            self._assign_first(queue, worker, now)
        else:
            self.withdraw(delivery)
            self._assign(delivery, queue, None, worker, now)  # its key has counted it already

    def _sweep(self, queue: Queue, now: int) -> None:
        """Requeue the next tasks whose untried workers have left. Their next attempt decides the outcome."""
        for _ in range(SWEEP_MAX):
            if refusals.SWEEP not in queue.cursors:
                return
            if not self.starts_left:
                break
            self.starts_left -= 1
            delivery = refusals.next_refused(self, queue, refusals.SWEEP)
            if refusals.has_untried_workers(self, delivery):
                refusals.move_cursor(self, queue, refusals.SWEEP, delivery.task_id)
            else:
                self.withdraw(delivery)
                self.enqueue(delivery, now)
        self._may_have_hit_limit = True

    # -- limits --------------------------------------------------------------------------------------

    def is_within_running_limit(self, queue: Queue) -> bool:
        return len(self.running) < self.running_max or queue.running < SHARE

    def _may_start(self, queue: Queue, now: int) -> bool:
        """Whether the queue may assign a task now.

        If only a global limit prevents it, remember that, so that `unblocked_queues` examines all queues.
        """
        if not queue.is_open(now):
            return False
        if self.starts_left and self.is_within_running_limit(queue):
            return True
        self._may_have_hit_limit = True
        return False

    def unblocked_queues(self, now: int) -> list[str]:
        """Return the queues that were blocked by a rate limit or a global limit but can now assign a task."""
        queues = self.queues if self._may_have_hit_limit else self._rate_limited
        waiting = [queue for queue in queues.values() if (queue.row.waiting or queue.cursors) and queue.is_open(now)]
        ready = [queue for queue in waiting if self._can_advance(queue)]
        if not ready:
            self._may_have_hit_limit = False  # nothing is held back, so the next call may skip most queues
        return [queue.name for queue in ready if self.is_within_running_limit(queue)][:_UNBLOCKED_MAX]

    def _can_advance(self, queue: Queue) -> bool:
        if queue.row.waiting and queue.next_worker(self.workers) is not None:
            return True
        return refusals.SWEEP in queue.cursors or bool(self._free_awaited_workers(queue))

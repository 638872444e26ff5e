"""Shows a worker the tasks that others have refused and that wait for it, and proposes those that it refuses too.

A busy worker would otherwise see such a task only in its next free slot, and the task would hold its key until then.
The worker says nothing about a task that fits, which goes on waiting in its line (state/tasks/ledger/refusals.py).
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, final

from kvstore.errors import KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.services.tasks.worker.cleanup import propose_as_member
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.state.tasks.ledger.lines import find_in_line
from kvstore.queues.state.tasks.ledger.queue_state import Queue
from kvstore.queues.state.tasks.ledger.refusals import find_awaiting, next_refused, refusers
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.state.applier import Result

TASKS_MAX: Final = 32  # how many tasks one tick visits, and one report may name


@final
class RefusedTasks:
    def __init__(self, replica: Replica, tasks: Tasks, connection: WorkerConnection, response_bytes: int) -> None:
        self._replica = replica
        self._tasks = tasks
        self._connection = connection
        self._response_bytes = response_bytes
        self._last_visited: dict[str, tuple[str, int]] = {}  # the id and the token of a task, by its queue
        self._tokens_in_proposal: set[int] = set()

    def tick(self) -> None:
        """Send the next tasks that the worker has not seen. The caller has checked its access to their queues."""
        connection = self._connection
        if not connection.is_active or not self._tasks.ledger.cursor_count:
            return

        response = pb.TaskWorkResponse()
        size = connection.stream.queued_bytes
        for delivery in islice(self._unvisited(), TASKS_MAX):
            if size >= self._response_bytes:
                break
            self._last_visited[delivery.queue] = delivery.task_id, delivery.number
            if connection.worker_id not in refusers(delivery):
                definition = self._tasks.definition(delivery.task_id)
                response.refused.add(token=delivery.number).task.ParseFromString(definition)
                size += len(definition)
        connection.send(response)

    def _unvisited(self) -> Iterator[Delivery]:
        worker = self._connection.worker
        if worker is None:
            return
        ledger = self._tasks.ledger
        for name in worker.queues:
            queue = ledger.queues[name]
            if worker.id not in queue.cursors:
                continue
            delivery = self._find_last_visited(queue)
            if delivery is None:
                delivery = next_refused(ledger, queue, worker.id)
                yield delivery
            while delivery.task_id != queue.row.refused_line.last:
                delivery = find_in_line(ledger, delivery.next)
                yield delivery

    def _find_last_visited(self, queue: Queue) -> Delivery | None:
        """Return the task after which to go on, unless it has left its place in the line."""
        if queue.name not in self._last_visited:
            return None
        id_, token = self._last_visited[queue.name]
        delivery = self._tasks.ledger.find(id_)
        return delivery if delivery is not None and delivery.is_refused and delivery.number == token else None

    def propose_unfit(self, reported: Sequence[pb.TaskRefusal]) -> None:
        if not reported:
            return
        command = pb.TasksUnfit(worker=self._connection.worker_id)
        for refusal in reported[:TASKS_MAX]:
            is_new = refusal.token not in self._tokens_in_proposal
            if is_new and find_awaiting(self._tasks.ledger, refusal, command.worker) is not None:
                self._tokens_in_proposal.add(refusal.token)
                command.tasks.add(id=refusal.id, token=refusal.token)

        def done(result: Result) -> None:
            self._tokens_in_proposal.difference_update(refusal.token for refusal in command.tasks)
            if isinstance(result, KvError):
                self._last_visited.clear()  # the worker is asked again

        if command.tasks:
            propose_as_member(self._replica, pb.TaskCommand(unfit=command), done)

"""Tells a consumer that its subscription is missing, was deleted, or is paused.

A consumer is a worker on the queue of a subscription, so these notices are responses on a worker's stream.
"""

from typing import final

from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tasks import Tasks


@final
class SubscriptionNotices:
    def __init__(self, tasks: Tasks, connection: WorkerConnection) -> None:
        self._tasks = tasks
        self._connection = connection
        self._subscription_queues: set[str] = set()  # the worker's queues that had a subscription at the last `refresh`
        self._is_paused: bool | None = None  # the pause state last sent to an ordered subscriber, or None

    def refresh(self) -> None:
        """Look up the worker's subscriptions, and tell it if one has been deleted since the last call.

        The notice is a normal response, since NOT_FOUND on this stream means that the lease has expired.
        """
        worker = self._connection.worker
        subscriptions = self._tasks.ledger.subscriptions
        if not (subscriptions or self._subscription_queues):
            return
        previous_queues = self._subscription_queues
        self._subscription_queues = set() if worker is None else subscriptions.keys() & worker.queues
        if any(queue not in subscriptions for queue in previous_queues):
            self._connection.send(pb.TaskWorkResponse(is_deleted=True))

    def tick(self) -> None:
        self.refresh()
        self._report_pause()

    def _report_pause(self) -> None:
        """Tell an ordered subscriber when it is paused or resumed.

        The cluster cannot simply stop sending, because such a subscriber reads the history itself.
        """
        ledger = self._tasks.ledger
        for name in self._subscription_queues:
            if ledger.subscriptions[name].is_ordered and ledger.queues[name].row.paused != self._is_paused:
                self._is_paused = ledger.queues[name].row.paused
                self._connection.send(pb.TaskWorkResponse(is_paused=self._is_paused))

    def lacks_subscription(self) -> bool:
        """Whether the worker has registered for a subscription that did not exist at the last `refresh`."""
        worker = self._connection.worker
        if worker is None:
            return False
        return any(is_subscription(queue) and queue not in self._subscription_queues for queue in worker.queues)

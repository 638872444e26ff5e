"""Sends a worker the attempts that are assigned to it, no faster than it reads them.

The outbox holds only fencing tokens. An attempt is looked up, checked against the user's permissions and encoded when
it is sent. So a slow worker costs little memory, and never gets an attempt that has ended meanwhile.

A `Delivery` is the stored record of an attempt. A `refuse_` function returns an error, or None if the user is allowed.
"""

from collections import deque
from typing import Final, final

from kvstore.auth.table import Identity
from kvstore.common.queues.task_rules import CAPACITY_MAX
from kvstore.errors import PERMISSION_DENIED
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.services.tasks.checks import bad_request
from kvstore.queues.services.tasks.worker.attempt_encoder import AttemptEncoder
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.services.tasks.worker.subscription_notices import SubscriptionNotices
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_task, refuse_taking_tasks
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica

SENDING_SIDE_CLOSED: Final = bad_request("the worker has closed the sending side of its stream; keep it open")


@final
class AttemptOutbox:
    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        connection: WorkerConnection,
        notices: SubscriptionNotices,
        response_bytes: int,
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._connection = connection
        self._notices = notices
        self._response_bytes = response_bytes  # the size limit of a response; sending pauses while this much is unread
        self._unsent_tokens: deque[int] = deque()
        self.closes_when_empty = False

    def clear(self) -> None:
        self._unsent_tokens.clear()

    def send_attempts(self, deliveries: list[Delivery], encoder: AttemptEncoder | None = None) -> None:
        """Queue the attempts, and send as many as fit. Several outboxes may share one `encoder` and its cache."""
        fencing_tokens = [delivery.number for delivery in deliveries]
        self._unsent_tokens.extend(fencing_tokens)
        # A queue this long means that the worker is not reading. Drop the attempts that have ended meanwhile.
        # A worker has at most CAPACITY_MAX attempts at a time.
        if len(self._unsent_tokens) > 2 * CAPACITY_MAX:
            running = self._tasks.ledger.running
            self._unsent_tokens = deque([token for token in self._unsent_tokens if token in running])

        # Note which subscriptions exist now, so that the worker is told even of one that is deleted a moment later.
        self._notices.refresh()
        self.flush(encoder)

    def flush(self, encoder: AttemptEncoder | None = None) -> None:
        """Send one response if the stream has room. With `closes_when_empty`, close the stream after the last one."""
        if self._unsent_tokens and self._connection.stream.queued_bytes < self._response_bytes:
            self._send_next_response(encoder or AttemptEncoder(self._replica.store, self._tasks))
        if self.closes_when_empty and not self._unsent_tokens:
            self._connection.close(SENDING_SIDE_CLOSED)

    def _send_next_response(self, encoder: AttemptEncoder) -> None:
        """Send the next attempts in one response, or close the stream if the user has lost a permission."""
        store = self._replica.store
        who = self._connection.login.identity()  # this cannot fail, since a stream is closed when its login ends
        # The worker is None if its lease has expired, or it has a newer stream. All its tokens are then dropped below.
        worker = self._connection.worker
        queues = () if worker is None else worker.queues
        deliveries = {} if worker is None else worker.attempts

        ledger = self._tasks.ledger
        if store.auth.enabled and refuse_taking_tasks(store.auth, who, queues, ledger) is not None:
            # A subscription's keys have changed since the last periodic check.
            self._connection.close(PERMISSION_DENIED, is_denied=True)
            return

        parts = [self._replica.header(store.current_revision)]
        cancelled_tokens: list[int] = []
        last_token = self._connection.last_sent_token
        size = 0
        while self._unsent_tokens and size < self._response_bytes:
            token = self._unsent_tokens.popleft()
            delivery = deliveries.get(token)
            if delivery is None:  # the attempt has ended before it could be sent
                continue
            if store.auth.enabled and not self._may_receive(who, delivery):
                self._connection.close(PERMISSION_DENIED, is_denied=True)
                return

            encoded_attempt = encoder.encode(delivery)
            parts.append(encoded_attempt)
            size += len(encoded_attempt)
            last_token = max(last_token, token)
            if delivery.HasField("task") and delivery.task.is_cancelled:
                cancelled_tokens.append(token)

        if size:
            self._connection.last_sent_token = last_token
            self._connection.stream.send([b"".join(parts)])
        if cancelled_tokens:  # the worker must get an attempt before its cancellation
            self._connection.cancel(cancelled_tokens)

    def _may_receive(self, who: Identity, delivery: Delivery) -> bool:
        """Whether the user may take from the attempt's queue, and read its task.

        The check of the worker's queues is not enough, since the worker may have left this queue after the assignment.
        """
        store = self._replica.store
        if refuse_taking_tasks(store.auth, who, [delivery.queue], self._tasks.ledger) is not None:
            # The subscription now covers keys that this user may not read, so apply would refuse the completion.
            return False
        task_id = delivery.task_id
        task = read_options(TaskRows(store), task_id)
        return refuse_reading_task(store.auth, who, task, store) is None

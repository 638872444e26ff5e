"""A worker's stream as all its handlers see it: whose it is, how far its registration is, and how it closes.

    opened --> registration proposed --> registration confirmed

The stream can close at any stage. Once a registration has been proposed, the *ledger*, which is the replicated state of
queues and workers, may have the worker. Closing then has to tell the cluster, so that it assigns nothing more to it.
"""

import secrets
from collections.abc import Callable
from typing import Final, final

from kvstore.errors import PERMISSION_DENIED, TOO_MANY_REQUESTS, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.services.tasks.worker.cleanup import WorkerCleanup
from kvstore.queues.state.tasks.admission.permissions import refuse_taking_tasks
from kvstore.queues.state.tasks.ledger.queue_state import Worker
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Stream
from kvstore.store.access import LOGGED_OUT, Auth, Login
from kvstore.store.replica import Replica

QUEUED_BYTES_MAX: Final = 16 << 20  # a stream with more unread bytes is closed


@final
class WorkerConnection:
    def __init__(self, replica: Replica, auth: Auth, tasks: Tasks, cleanup: WorkerCleanup, stream: Stream) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._cleanup = cleanup
        self.stream = stream
        self.stream_id = secrets.randbits(64)
        self.login = Login(auth, stream)
        self.worker_id = 0  # the worker's lease id; 0 until its first registration
        self.last_sent_token = 0  # the highest fencing token among the attempts that this stream has sent

        self.is_proposed = False
        self.is_confirmed = False
        self.is_closed = False
        self.on_close: list[Callable[[], None]] = []

    @property
    def is_active(self) -> bool:
        return self.is_confirmed and not self.is_closed

    @property
    def worker(self) -> Worker | None:
        """The worker's state in the ledger, or None if its lease has expired or it has a newer stream."""
        worker = self._tasks.ledger.workers.get(self.worker_id)
        if worker is None or worker.row.stream != self.stream_id:
            return None
        return worker

    @property
    def attempts(self) -> dict[int, Delivery]:
        """The attempts that are assigned to the worker, by fencing token."""
        worker = self.worker
        return {} if worker is None else worker.attempts

    # Sending

    def send(self, response: pb.TaskWorkResponse) -> None:
        """Send a response, unless it is empty. Close the stream instead if the worker has too much unread data."""
        if self.stream.queued_bytes > QUEUED_BYTES_MAX:
            self.close(TOO_MANY_REQUESTS)
        elif encoded := response.SerializeToString():
            self.stream.send([encoded])

    def cancel(self, tokens: list[int]) -> None:
        self.send(pb.TaskWorkResponse(cancelled=tokens))

    # Closing

    def close_if_unauthorized(self) -> None:
        """Close the stream if its user is gone, or may no longer work on its queues."""
        table = self._replica.store.auth
        ledger = self._tasks.ledger
        if not self._auth.is_on:
            return
        try:
            who = self.login.identity()
        except KvError:
            # The login is no longer valid. The worker may log in again and keep its tasks, unless its user was deleted.
            is_user_deleted = bool(self.login.user) and self.login.user not in table.users
            self.close(LOGGED_OUT, is_denied=is_user_deleted)
            return
        worker = self.worker
        if worker is not None and refuse_taking_tasks(table, who, worker.all_queues, ledger) is not None:
            self.close(PERMISSION_DENIED, is_denied=True)

    def close(self, error: KvError | None, *, is_denied: bool = False) -> None:
        """Close the stream. Clean up at once, because the client may never read far enough to see the close."""
        self.clean_up(is_denied=is_denied)
        self.stream.close(error)

    def clean_up(self, *, is_denied: bool) -> None:
        """Stop serving the worker. With `is_denied`, it has lost its permissions, and may not keep its tasks."""
        if self.is_closed:
            return
        self.is_closed = True
        for callback in self.on_close:
            callback()
        self.on_close.clear()  # the callbacks refer back to this object, and would keep it in memory

        if not self.is_proposed:
            return
        if is_denied:
            self._cleanup.denied(self.worker_id, self.stream_id, self.last_sent_token)
        else:
            self._cleanup.closed(self.worker_id, self.stream_id)

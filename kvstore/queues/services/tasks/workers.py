"""The streams of the workers that are connected to this member, to which it routes the cluster's events.

A worker may connect to any member and reconnect to another one, which sends it its assigned tasks again. A worker
without a stream is assigned nothing new, and when its lease expires, its tasks are assigned to other workers.

Each task is checked against the stream's user when it is sent, and the whole stream whenever users or roles change.

A worker is identified by the id of its lease. An *attempt* is one run of a task on a worker, and is identified by its
fencing token. The *ledger* is the replicated state of queues and workers, and has a Delivery for each running attempt.

A worker's lease belongs to the first user who names it in `Work`. No other user may work with it, and no other user
except root may revoke it or attach keys to it. Until then it is an ordinary lease. After a password change, a worker
has two seconds to reconnect. An expired token does not close a stream.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.services.tasks.worker.attempt_encoder import AttemptEncoder
from kvstore.queues.services.tasks.worker.cleanup import WorkerCleanup
from kvstore.queues.services.tasks.worker.connection import WorkerConnection
from kvstore.queues.services.tasks.worker.stream import WorkerStream
from kvstore.queues.state.tasks.tasks import TaskEvents, Tasks
from kvstore.rpc.server.base import Stream
from kvstore.store.access import Auth
from kvstore.store.replica import Replica

MESSAGE_BYTES: Final = 1 << 20  # the size limit of a response; sending pauses while this much is unread


@final
class Workers:
    def __init__(self, replica: Replica, auth: Auth, tasks: Tasks) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._streams: dict[int, WorkerStream] = {}  # each worker's newest stream, keyed by its lease id
        self._cleanup = WorkerCleanup(replica, tasks)
        auth.on_change.append(self._close_unauthorized)
        tasks.on_assigned.append(self._on_assigned)
        tasks.on_events.append(self._on_events)
        replica.store.on_swap.append(self._on_snapshot_installed)

    def open(self, stream: Stream) -> WorkerStream:
        """Return the handler of a new stream, which adds itself to `_streams` once its worker is registered."""
        connection = WorkerConnection(self._replica, self._auth, self._tasks, self._cleanup, stream)
        return WorkerStream(self._replica, self._tasks, connection, self._streams, response_bytes=MESSAGE_BYTES)

    def _on_assigned(self, assigned: list[Delivery]) -> None:
        if not self._streams:
            return
        encoder = AttemptEncoder(self._replica.store, self._tasks)
        by_worker: dict[int, list[Delivery]] = {}
        for delivery in assigned:
            worker_id = delivery.holder
            if worker_id in self._streams:
                by_worker.setdefault(worker_id, []).append(delivery)
        for worker_id, deliveries in by_worker.items():
            if worker_id in self._streams:
                self._streams[worker_id].outbox.send_attempts(deliveries, encoder)

    def _on_events(self, events: TaskEvents) -> None:
        for worker_id, token in events.cancelled:
            if worker_id in self._streams:
                self._streams[worker_id].connection.cancel([token])

    def _on_snapshot_installed(self) -> None:
        """Close all streams after a snapshot has replaced the state, so that workers reconnect and get their tasks."""
        for stream in list(self._streams.values()):
            stream.connection.stream.close()

    def _close_unauthorized(self) -> None:
        for stream in list(self._streams.values()):
            stream.connection.close_if_unauthorized()

    def tick(self, now: float) -> None:
        self._cleanup.evict_unauthorized()
        for stream in list(self._streams.values()):
            stream.tick(now)

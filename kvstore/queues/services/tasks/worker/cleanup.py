"""The commands that a member proposes for a worker whose stream has closed or whose user has lost access.

They are not proposed in the worker's name, since its token may have expired and its user may be deleted. Each command
names the stream that it refers to, and has no effect if the worker has reconnected since.

Either way the worker ends as *gone*, so that apply decides about its attempts as it does when a lease expires.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, final

from kvstore.auth.table import MEMBER, AuthTable, Identity
from kvstore.errors import STOPPED, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.state.tasks.admission.permissions import refuse_taking_tasks
from kvstore.queues.state.tasks.ledger.queue_state import Worker
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op

GONE_SECONDS: Final = 2.0  # the time that a worker has to reconnect before its tasks are reassigned
# The time to reconnect if this member makes no progress, and has therefore told the worker to try another member.
# Without a quorum all members do so. The worker then backs off, and needs longer to notice that the cluster is back.
DIVERTED_GONE_SECONDS: Final = 10.0
RETRY_SECONDS: Final = 1.0


def propose_as_member(replica: Replica, command: pb.TaskCommand, done: Callable[[Result], None]) -> None:
    replica.propose([Proposal(Op.TASK, command.SerializeToString(), done, MEMBER.user, MEMBER.revision)])


@final
class WorkerCleanup:
    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        # The auth table and the feature level at the leader's last check of all workers.
        self._checked_rules: tuple[AuthTable, int] | None = None

    def closed(self, worker_id: int, stream_id: int) -> None:
        """Stop assigning tasks to a worker whose stream has closed. Its tasks are reassigned unless it returns soon."""
        seconds = GONE_SECONDS if self._replica.node.fitness.makes_progress else DIVERTED_GONE_SECONDS
        start_grace_period = partial(
            asyncio.get_running_loop().call_later, seconds, self._reassign_unless_reconnected, worker_id, stream_id
        )
        self._propose_close(worker_id, stream_id, start_grace_period)

    def denied(self, worker_id: int, stream_id: int, last_sent_token: int) -> None:
        """Like `closed`, for a worker that has lost access. It gets no time to return."""

        def reassign() -> None:
            self._release_unsent(worker_id, stream_id, last_sent_token)
            self._reassign_unless_reconnected(worker_id, stream_id)

        self._propose_close(worker_id, stream_id, reassign)

    def evict_unauthorized(self) -> None:
        """On the leader, call `closed` for each worker that has lost access.

        Normally the worker's own member is faster. This check covers the case that the member is down.
        """
        if not self._replica.leads:
            self._checked_rules = None
            return
        table = self._replica.store.auth
        ledger = self._tasks.ledger
        if (table, ledger.level) == self._checked_rules:
            return
        self._checked_rules = (table, ledger.level)
        if not table.enabled:
            return

        for worker in list(ledger.workers.values()):
            is_active = bool(worker.row.capacity or worker.attempts)
            if is_active and worker.row.user:
                who = Identity(worker.row.user, table.revision)
                if refuse_taking_tasks(table, who, worker.all_queues, ledger) is not None:
                    self.closed(worker.id, worker.row.stream)

    def find_worker(self, worker_id: int, stream_id: int) -> Worker | None:
        """Return the worker's state in the ledger, or None if the worker is gone or has another stream by now."""
        worker = self._tasks.ledger.workers.get(worker_id)
        if worker is None or worker.row.stream != stream_id:
            return None
        return worker

    def _reassign_unless_reconnected(self, worker_id: int, stream_id: int) -> None:
        worker = self.find_worker(worker_id, stream_id)
        if worker is not None and worker.attempts:
            self._propose_close(worker_id, stream_id, lambda: None, is_gone=True)

    def _release_unsent(self, worker_id: int, stream_id: int, last_sent_token: int) -> None:
        """Release the attempts that no stream has sent, so that a user cannot fail what it may not receive."""
        worker = self.find_worker(worker_id, stream_id)
        if worker is None:
            return
        for token, delivery in list(worker.attempts.items()):
            if token > max(last_sent_token, worker.token_before_stream):
                release = pb.TaskFailRequest(id=delivery.task_id, token=token, is_released=True)
                propose_as_member(self._replica, pb.TaskCommand(fail=release), lambda _: None)

    def _propose_close(
        self, worker_id: int, stream_id: int, on_applied: Callable[[], object], *, is_gone: bool = False
    ) -> None:
        """Record that the stream has closed, and call `on_applied`. With `is_gone`, its attempts are reassigned.

        The command is proposed until it is applied, or a worker that still renews its lease would keep its tasks.
        """

        def done(result: Result) -> None:
            if not isinstance(result, KvError):
                on_applied()
            elif result != STOPPED and self.find_worker(worker_id, stream_id) is not None:
                again = partial(self._propose_close, worker_id, stream_id, on_applied, is_gone=is_gone)
                asyncio.get_running_loop().call_later(RETRY_SECONDS, again)

        request = pb.TaskWorkRequest(worker=worker_id, stream=stream_id, is_closed=True, is_gone=is_gone)
        propose_as_member(self._replica, pb.TaskCommand(work=request), done)

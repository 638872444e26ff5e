"""The commands that a member proposes for a worker whose stream has closed or whose user has lost access.

They are not proposed in the worker's name, since its token may have expired and its user may be deleted. Each command
names the stream that it refers to, and has no effect if the worker has reconnected since.

`worker` is a worker's lease id, `stream` the number of one of its streams, and `holder` its state in the ledger.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, final

from kvstore.auth.table import MEMBER, AuthTable, Identity
from kvstore.errors import STOPPED, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.server.requests.proposal import Proposal
from kvstore.server.server import KvServer
from kvstore.state.applier import Result
from kvstore.state.command import Op
from kvstore.state.tasks.admission.permissions import refuse_taking_tasks_isolated
from kvstore.state.tasks.ledger.queue_state import Worker

GONE_SECONDS: Final = 2.0  # the time that a worker has to reconnect before its tasks are reassigned
# The same for a worker that this member has sent away. If all members have done so, as without a quorum, the worker is
# backing off, and needs longer to notice that the cluster is back.
DIVERTED_GONE_SECONDS: Final = 10.0
RETRY_SECONDS: Final = 1.0


def propose_as_member(server: KvServer, command: pb.TaskCommand, done: Callable[[Result], None]) -> None:
    server.propose([Proposal(Op.TASK, command.SerializeToString(), done, MEMBER.user, MEMBER.revision)])


@final
class WorkerCleanup:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._checked_table: AuthTable | None = None  # the auth table at the leader's last check of all workers

    def closed(self, worker: int, stream: int) -> None:
        """Stop assigning tasks to a worker whose stream has closed. Its tasks are reassigned unless it returns soon."""
        seconds = GONE_SECONDS if self._server.node.fitness.makes_progress else DIVERTED_GONE_SECONDS
        start_grace_period = partial(
            asyncio.get_running_loop().call_later, seconds, self._reassign_unless_reconnected, worker, stream
        )
        self._propose_close(worker, stream, start_grace_period)

    def denied(self, worker: int, stream: int) -> None:
        """Stop assigning tasks to a worker that has lost access, and release its tasks without using up retries."""
        self._propose_close(worker, stream, partial(self._release, worker, stream))

    def check_all(self) -> None:
        """On the leader, call `denied` for each worker that has lost access.

        Normally the worker's own member does this. This check covers the case that the member is down.
        """
        if not self._server.leads:
            self._checked_table = None
            return
        table = self._server.store.auth
        if table is self._checked_table:
            return
        self._checked_table = table
        if not table.enabled:
            return

        ledger = self._server.tasks.ledger
        for holder in list(ledger.workers.values()):
            is_active = bool(holder.row.capacity or holder.attempts)
            if is_active and holder.row.user:
                who = Identity(holder.row.user, table.revision)
                if refuse_taking_tasks_isolated(table, holder.all_queues, who, ledger) is not None:
                    self.denied(holder.id, holder.row.stream)

    def holder(self, worker: int, stream: int) -> Worker | None:
        """Return the worker's state in the ledger, or None if the worker is gone or has another stream by now."""
        holder = self._server.tasks.ledger.workers.get(worker)
        if holder is None or holder.row.stream != stream:
            return None
        return holder

    def _reassign_unless_reconnected(self, worker: int, stream: int) -> None:
        holder = self.holder(worker, stream)
        if holder is not None and holder.attempts:
            self._propose_close(worker, stream, lambda: None, is_gone=True)

    def _release(self, worker: int, stream: int) -> None:
        holder = self.holder(worker, stream)
        if holder is None:
            return
        for token, delivery in list(holder.attempts.items()):
            self._release_attempt(pb.TaskFailRequest(id=delivery.item, token=token, is_released=True))

    def _release_attempt(self, request: pb.TaskFailRequest) -> None:
        def is_running() -> bool:
            return request.token in self._server.tasks.ledger.running

        self._propose_until_applied(pb.TaskCommand(fail=request), is_running, then=lambda: None)

    def _propose_close(self, worker: int, stream: int, then: Callable[[], object], *, is_gone: bool = False) -> None:
        """Record that the stream has closed, and call `then`. With `is_gone`, the worker also loses its attempts."""

        def is_current_stream() -> bool:
            return self.holder(worker, stream) is not None

        request = pb.TaskWorkRequest(worker=worker, stream=stream, is_closed=True, is_gone=is_gone)
        self._propose_until_applied(pb.TaskCommand(work=request), is_current_stream, then)

    def _propose_until_applied(
        self, command: pb.TaskCommand, is_needed: Callable[[], bool], then: Callable[[], object]
    ) -> None:
        """Propose a command again and again until it is applied.

        If the command were lost, a worker that still renews its lease would keep its tasks for ever.
        """

        def done(result: Result) -> None:
            if not isinstance(result, KvError):
                then()
            elif result != STOPPED and is_needed():
                asyncio.get_running_loop().call_later(
                    RETRY_SECONDS, self._propose_until_applied, command, is_needed, then
                )

        propose_as_member(self._server, command, done)

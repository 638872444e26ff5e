"""Catalog: how the methods of the subscription service look up subscriptions and propose changes to them.

There are two kinds. A *consumer group* gets its messages through a task queue. An *ordered* subscriber reads the
history itself, and stores its offset in a key. An ordered subscription is *unregistered* if it has that key but no
stored definition. Release 0.1 has left such offsets behind.
"""

import asyncio
from typing import Any, Final, final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Subscription, TaskCancelRequest, TaskCommand
from kvstore.queues.state.tasks.reads import NO_TASK
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.offsets import stored_offset
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Answer, Proposal
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.command import Op

CLEARING_POLL_SECONDS: Final = 0.05
CLEARING_POLLS: Final = 40  # maximum number of polls while waiting for old messages to be removed


@final
class Catalog:
    def __init__(self, replica: Replica, auth: Auth, tasks: Tasks) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks

    def get(self, name: str) -> Subscription | None:
        return self._tasks.ledger.subscriptions.get(SUBSCRIPTION_QUEUE + name)

    def is_unregistered(self, name: str) -> bool:
        return self.get(name) is None and stored_offset(self._replica.store, name) is not None

    async def propose(self, call: Call, command: TaskCommand, tag: bytes) -> AppliedResult:
        """Propose the call's command with its idempotency tag. Raises KvError."""
        who = self._auth.identify(call)
        return await self._replica.propose_one(Op.TASK, command.SerializeToString(), who.user, who.revision, tag=tag)

    async def cancel(self, call: Call, ids: list[str]) -> None:
        """Cancel messages together. Raises the KvError of the first one that is refused."""
        who = self._auth.identify(call)
        futures: list[asyncio.Future[Any]] = []
        proposals = []
        for id_ in ids:
            command = TaskCommand(cancel=TaskCancelRequest(id=id_))
            future = asyncio.get_running_loop().create_future()
            futures.append(future)
            proposals.append(Proposal(Op.TASK, command.SerializeToString(), Answer(future), who.user, who.revision))
        self._replica.propose(proposals)

        results = await asyncio.gather(*futures)
        for result in results:
            if isinstance(result, KvError) and result != NO_TASK:  # another copy of the call may have been faster
                raise result.fresh()

    async def wait_for_old_messages_removed(self, name: str) -> None:
        """Wait briefly until old messages are removed, so that a list right after a seek does not show them."""
        for _ in range(CLEARING_POLLS):
            queue = self._tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + name)
            if queue is None or not queue.row.clearing:
                return
            await asyncio.sleep(CLEARING_POLL_SECONDS)

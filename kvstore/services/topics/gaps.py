"""Tasks.SkipPruned: where an ordered subscriber continues when history is pruned, and whether it has missed changes."""

from functools import partial
from typing import final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import TaskSkipPrunedRequest, TaskSkipPrunedResponse
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.server import KvServer
from kvstore.services.permissions import check
from kvstore.services.tasks.checks import bad_request
from kvstore.services.tasks.service import TaskService
from kvstore.state.tasks.consumer_groups import NO_SUBSCRIPTION
from kvstore.state.tasks.permissions import refuse_work_guarded
from kvstore.state.topics.gaps import has_open_gap, resume_revision, row_after
from kvstore.state.topics.offsets import offset_of


@final
class GapService:
    def __init__(self, server: KvServer, tasks: TaskService) -> None:
        self._server = server
        self._tasks = tasks

    def register(self, rpc: RpcServer) -> None:
        answer = partial(self._tasks.read, TaskSkipPrunedRequest.FromString, self._skip_pruned)
        rpc.add_calls("/kvstore.v1.Tasks/SkipPruned", answer)

    async def _skip_pruned(self, call: Call, request: TaskSkipPrunedRequest) -> None:
        if not 0 <= request.after.revision < schema.REVISION_MAX:
            raise bad_request(f"there is no revision {request.after.revision}")
        await self._server.linearizable()
        store, ledger, queue = self._server.store, self._server.tasks.ledger, SUBSCRIPTION_QUEUE + request.name
        if store.auth.enabled:
            check(refuse_work_guarded(store.auth, [queue], self._tasks.identify(call), ledger))
        source = ledger.sources.get(queue)
        if source is None or not source.is_ordered:
            raise NO_SUBSCRIPTION.fresh()
        retention = self._server.history.subscriptions
        if retention.is_behind(source):
            await retention.catch_up(queue)
        offset = max(offset_of(store, source), request.after, key=row_after)
        gap = source.gap if has_open_gap(source, offset) else None
        self._tasks.reply(call, TaskSkipPrunedResponse(from_revision=resume_revision(source, offset), gap=gap))

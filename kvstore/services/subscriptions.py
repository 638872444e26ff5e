"""Subscriptions that many readers share: to make, change, delete and list them. Readers are workers (workers.py)."""

import asyncio
import re
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any, Final, final

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history_log import events_of
from kvstore.mvcc.history_records import revision_since
from kvstore.mvcc.watch import EMPTY_RANGE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.rpc.base import Call
from kvstore.rpc.server import RpcServer
from kvstore.server.requests.proposal import Answer, Proposal
from kvstore.server.server import KvServer
from kvstore.services.feeding import WINDOW, Feeders, fed, is_wanted, pattern_of
from kvstore.services.permissions import check
from kvstore.services.task_checks import NAME_BYTES_MAX, TIME_MS_MAX, bad_request, check_name, check_queues
from kvstore.services.tasks import TaskService, queue_info
from kvstore.state.applier import AppliedResult
from kvstore.state.command import Op
from kvstore.state.subscriptions import QUEUE
from kvstore.state.task_reads import list_tasks
from kvstore.state.task_rights import SUBSCRIPTION_RIGHTS
from kvstore.topics import PREFIX

SUBSCRIPTION_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - len(QUEUE)  # it is part of the name of a queue
PAGE: Final = 500  # subscriptions in an answer; tasks that are cancelled at a time
UNREAD_MAX: Final = 10_000  # changes that are counted
_KNOWN: Final = ("place", "id", "missed_revision", "queue", "unread")  # by the cluster
_PATTERN: Final = re.compile(r"[^/:\[\]\x00-\x20\x7f]+")


@final
class SubscriptionService:
    def __init__(self, server: KvServer, tasks: TaskService) -> None:
        self._server = server
        self._tasks = tasks
        self.feeders = Feeders(server)

    def register(self, rpc: RpcServer) -> None:
        def add(method: str, message: Any, answer: Callable[[Call, Any], Coroutine[Any, Any, None]]) -> None:
            rpc.add_calls(f"/kvstore.v1.Tasks/{method}", partial(self._tasks.read, message.FromString, answer))

        add("Subscriptions", pb.TaskSubscriptionsRequest, self._list)
        add("SetSubscription", pb.TaskSetSubscriptionRequest, self._set)
        add("DeleteSubscription", pb.TaskDeleteSubscriptionRequest, self._delete)

    async def _propose(self, call: Call, *commands: TaskCommand) -> list[AppliedResult]:
        """In one entry, if nothing else is in the way. Raises the KvError of the first one that is refused."""
        who = self._tasks.identify(call)
        answers: list[asyncio.Future[Any]] = [asyncio.get_running_loop().create_future() for _ in commands]
        self._server.propose(
            [
                Proposal(Op.TASK, command.SerializeToString(), Answer(answer), who.user, who.revision)
                for command, answer in zip(commands, answers, strict=True)
            ]
        )
        results = await asyncio.gather(*answers)
        for result in results:
            if isinstance(result, KvError):
                raise result.fresh()
        return results

    async def _set(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        fill_in(request.subscription)
        known = self._server.tasks.ledger.queues
        check_queues(known, len(known), [QUEUE + request.subscription.name])
        await self._server.versions.check_subscriptions()
        if request.from_time:
            await self._server.linearizable()
            request.from_revision = revision_since(self._server.store, request.from_time)
        await self._propose(call, TaskCommand(set_subscription=request))
        self._tasks.reply(call, pb.TaskSetSubscriptionResponse())

    async def _delete(self, call: Call, request: pb.TaskDeleteSubscriptionRequest) -> None:
        """And what is in its queue, parked changes too."""
        await self._server.versions.check_subscriptions()
        await self._propose(call, TaskCommand(delete_subscription=request))
        after, prefix = "", f"{request.name}/"
        while page := list_tasks(self._server.store, after, PAGE, prefix):
            ids = [status.task.id for status in page if status.task.queue == QUEUE + request.name]
            await self._propose(call, *[TaskCommand(cancel=pb.TaskCancelRequest(id=id_)) for id_ in ids])
            after = page[-1].task.id
        self._tasks.reply(call, pb.TaskDeleteSubscriptionResponse())

    async def _list(self, call: Call, request: pb.TaskSubscriptionsRequest) -> None:
        await self._server.linearizable()
        if self._server.store.auth.enabled:
            end = schema.after(SUBSCRIPTION_RIGHTS)
            check(self._server.auth.table.refuse_read(self._tasks.identify(call), SUBSCRIPTION_RIGHTS, end))
        sources = self._server.tasks.ledger.sources
        names = sorted([source.name for source in sources.values() if source.name > request.after])
        found = []
        for name in names[:PAGE]:
            one = Subscription()
            one.CopyFrom(sources[QUEUE + name])
            one.queue.CopyFrom(queue_info(self._server.tasks.ledger, QUEUE + name))
            found.append(one)
        for one in found:
            one.unread = await self._unread(one)
        self._tasks.reply(call, pb.TaskSubscriptionsResponse(subscriptions=found, more=len(names) > PAGE))

    async def _unread(self, source: Subscription) -> int:
        """Where the queue is not full, all that there is to read is in it."""
        if fed(self._server.tasks.ledger, QUEUE + source.name) <= WINDOW // 2:
            return 0
        store, count, pattern = self._server.store, 0, pattern_of(source)
        behind = schema.event_row(source.place.revision, source.place.sub) + b"\0"
        bounds = schema.range_bounds(source.key, source.range_end)
        first = max(behind, schema.event_from(store.horizon.highest(*bounds)))
        end = schema.event_from(store.current_revision + 1)
        async with aclosing(events_of(store, *bounds, first, end)) as lists:
            async for events in lists:
                count += sum([is_wanted(pattern, event_key(event)) for _, event in events])
                if count >= UNREAD_MAX:
                    return UNREAD_MAX
        return count


def fill_in(wanted: Subscription) -> None:
    """What its client has left out. Raises KvError where it makes no sense."""
    check_name("the name of a subscription", wanted.name)
    if "/" in wanted.name or len(wanted.name.encode()) > SUBSCRIPTION_NAME_BYTES_MAX:
        raise bad_request(
            f"the name of a subscription has {SUBSCRIPTION_NAME_BYTES_MAX} bytes at most, and no slash: {wanted.name!r}"
        )
    for name in ("backoff_ms", "backoff_max_ms", "run_timeout_ms"):
        if not 0 <= getattr(wanted, name) <= TIME_MS_MAX:
            raise bad_request(f"{name} is {getattr(wanted, name)}: it must be from 0 to 100 years")
    for known in _KNOWN:
        wanted.ClearField(known)
    if wanted.pattern:
        if not _PATTERN.fullmatch(wanted.pattern) or len(wanted.pattern.encode()) > NAME_BYTES_MAX:
            raise bad_request(f"not a topic's name, nor a pattern of names with * and ?: {wanted.pattern!r}")
        start = re.split(r"[*?]", wanted.pattern)[0]
        is_name = start == wanted.pattern
        wanted.key = PREFIX + start.encode() + (b"/" if is_name else b"")
        wanted.range_end = schema.after(wanted.key)
        wanted.kind = Change.PUT
    elif not wanted.key:
        raise bad_request("a subscription reads a topic or the changes of some keys: give either")
    if wanted.range_end not in (b"", b"\0") and wanted.key >= wanted.range_end:
        raise bad_request(EMPTY_RANGE)

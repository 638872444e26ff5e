"""Creates, changes, deletes and lists consumer groups. Their consumers are workers (workers.py)."""

import asyncio
import re
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any, Final, final

from kvstore.auth.table import Identity
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE, TOPIC_KEYS
from kvstore.common.task_ids import qualified
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.log import events_of
from kvstore.mvcc.history.records import revision_since
from kvstore.mvcc.watch import EMPTY_RANGE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.members.features import CONSUMER_GROUPS
from kvstore.server.requests.proposal import Answer, Proposal
from kvstore.server.server import KvServer
from kvstore.services.permissions import check
from kvstore.services.queues.checks import NAME_BYTES_MAX, TIME_MS_MAX, bad_request, check_early, check_name, check_size
from kvstore.services.queues.dispatch import WINDOW, Dispatchers, fed, is_wanted, pattern_of
from kvstore.services.queues.tasks import TaskService, queue_info
from kvstore.state.applier import AppliedResult
from kvstore.state.command import Op
from kvstore.state.queues.reads import list_tasks

SUBSCRIPTION_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - len(SUBSCRIPTION_QUEUE)  # it is part of the name of a queue
KEY_BYTES_MAX: Final = 4096  # every member has all subscriptions in memory
PAGE: Final = 500  # subscriptions in an answer; tasks that are cancelled at a time
UNREAD_MAX: Final = 10_000  # changes that are counted
_KNOWN: Final = ("place", "id", "missed_revision", "queue", "unread", "is_ordered", "active_consumer")  # by the cluster
_PATTERN: Final = re.compile(r"[^/:\[\]\x00-\x20\x7f]+")


@final
class SubscriptionService:
    def __init__(self, server: KvServer, tasks: TaskService) -> None:
        self._server = server
        self._tasks = tasks
        self.dispatchers = Dispatchers(server)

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
        await self._server.features.require(CONSUMER_GROUPS)
        if request.from_time:
            await self._server.linearizable()
            request.from_revision = revision_since(self._server.store, request.from_time)
        command = TaskCommand(set_subscription=request)
        check_early(self._server.store, self._server.tasks.ledger, command, self._tasks.identify(call))
        await self._propose(call, command)
        self._tasks.reply(call, pb.TaskSetSubscriptionResponse())

    async def _delete(self, call: Call, request: pb.TaskDeleteSubscriptionRequest) -> None:
        """And what is in its queue, parked changes too."""
        check_size("the name of a subscription", request.name, NAME_BYTES_MAX)
        await self._server.features.require(CONSUMER_GROUPS)
        await self._propose(call, TaskCommand(delete_subscription=request))
        store, queue = self._server.store, SUBSCRIPTION_QUEUE + request.name
        budget = store.budget()
        for prefix in (f"{request.name}/", qualified(queue, f"{request.name}/")):
            after = ""
            while page := list_tasks(store, after, PAGE, prefix):
                ids = [status.task.id for status in page if status.task.queue == queue]
                await self._propose(call, *[TaskCommand(cancel=pb.TaskCancelRequest(id=id_)) for id_ in ids])
                await budget.pause_if_spent()
                after = page[-1].task.id
        self._tasks.reply(call, pb.TaskDeleteSubscriptionResponse())

    async def _list(self, call: Call, request: pb.TaskSubscriptionsRequest) -> None:
        await self._server.linearizable()
        self._may_list(call)
        sources = self._server.tasks.ledger.sources
        names = sorted([source.name for source in sources.values() if source.name > request.after])
        found = []
        for name in names[:PAGE]:
            one = Subscription()
            one.CopyFrom(sources[SUBSCRIPTION_QUEUE + name])
            one.queue.CopyFrom(queue_info(self._server.tasks.ledger, SUBSCRIPTION_QUEUE + name))
            found.append(one)
        for one in found:
            one.unread = await self._unread(one)
        who, table = self._may_list(call), self._server.store.auth  # again, since counting takes time
        for one in found:
            if table.refuse_read(who, one.key, one.range_end) is not None:
                one.key, one.range_end, one.pattern, one.unread = b"", b"", "", 0
        self._tasks.reply(call, pb.TaskSubscriptionsResponse(subscriptions=found, more=len(names) > PAGE))

    def _may_list(self, call: Call) -> Identity:
        who = self._tasks.identify(call)
        check(self._server.store.auth.refuse_read(who, SUBSCRIPTION_KEYS, schema.after(SUBSCRIPTION_KEYS)))
        return who

    async def _unread(self, source: Subscription) -> int:
        """Where the queue is not full, all that there is to read is in it."""
        if fed(self._server.tasks.ledger, SUBSCRIPTION_QUEUE + source.name) <= WINDOW // 2:
            return 0
        store, count, pattern = self._server.store, 0, pattern_of(source)
        behind = schema.event_row(source.place.revision, source.place.sub) + b"\0"
        bounds = range_bounds(source.key, source.range_end)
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
            f"a subscription name can have at most {SUBSCRIPTION_NAME_BYTES_MAX} bytes and no slash: {wanted.name!r}"
        )
    for name in ("backoff_ms", "backoff_max_ms", "run_timeout_ms"):
        if not 0 <= getattr(wanted, name) <= TIME_MS_MAX:
            raise bad_request(f"{name} is {getattr(wanted, name)}: it must be from 0 to 100 years")
        if not getattr(wanted, name):
            wanted.ClearField(name)
    check_size("the key of a subscription", wanted.key, KEY_BYTES_MAX)
    check_size("the range end of a subscription", wanted.range_end, KEY_BYTES_MAX)
    wanted.DiscardUnknownFields()
    for known in _KNOWN:
        wanted.ClearField(known)
    if wanted.pattern:
        if not _PATTERN.fullmatch(wanted.pattern) or len(wanted.pattern.encode()) > NAME_BYTES_MAX:
            raise bad_request(f"not a topic name or a pattern with * and ?: {wanted.pattern[:NAME_BYTES_MAX]!r}")
        start = re.split(r"[*?]", wanted.pattern)[0]
        is_name = start == wanted.pattern
        wanted.key = TOPIC_KEYS + start.encode() + (b"/" if is_name else b"")
        wanted.range_end = schema.after(wanted.key)
        wanted.kind = Change.PUT
    elif not wanted.key:
        raise bad_request("a subscription needs either a topic or a range of keys")
    if wanted.range_end not in (b"", b"\0") and wanted.key >= wanted.range_end:
        raise bad_request(EMPTY_RANGE)

"""Creates, changes, deletes and lists subscriptions, of which there are two kinds.

A *consumer group* gets its messages through a task queue. An *ordered* subscriber reads the history itself, and stores
its offset in a key. An ordered subscription is *unregistered* if it has that key but no stored definition.
"""

from functools import partial
from typing import Final, final

from kvstore.common.queues.task_rules import (
    ERROR_LENGTH_MAX,
    NAME_BYTES_MAX,
    message_prefixes,
    shorten,
)
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import NO_SPACE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.queues.services.tasks.checks import bad_request, check_name, check_size
from kvstore.queues.services.tasks.service import TaskService
from kvstore.queues.services.topics import messages
from kvstore.queues.services.topics.catalog import Catalog
from kvstore.queues.services.topics.lag import LagMeter
from kvstore.queues.services.topics.set_subscription import SubscriptionSetter
from kvstore.queues.space.subscription_catch_up import SubscriptionCatchUp
from kvstore.queues.space.subscription_checks import confirm_gap
from kvstore.queues.state.tasks.admission.permissions import (
    refuse_reading_queue,
    refuse_taking_tasks,
)
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.tables.consumer_groups import NO_SUBSCRIPTION, next_revision
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import has_open_gap, resume_revision, row_after
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import check, check_unchanged
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc import schema

PAGE: Final = 500  # maximum number of subscriptions per response, and of tasks cancelled per batch

# A dead letter's id has 18 digits for the revision of its change, and 9 for the position within that revision.
_ID_REVISION_MAX: Final = 10**18 - 1
_ID_POSITION_MAX: Final = 10**9 - 1
_ATTEMPTS_MAX: Final = 2**31  # the most attempts that a dead letter records


@final
class SubscriptionService:
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        tasks: Tasks,
        quota: Quota,
        catch_up: SubscriptionCatchUp,
        service: TaskService,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._quota = quota
        self._catch_up = catch_up
        self._tasks = tasks
        self._service = service
        self._catalog = Catalog(replica, auth, tasks)
        self._setter = SubscriptionSetter(replica, auth, tasks, self._catalog)
        self._lag = LagMeter(replica, tasks)

    def register(self, rpc: RpcServer) -> None:
        add = partial(self._service.add_method, rpc)
        add("Subscriptions", pb.TaskSubscriptionsRequest, self._list)
        add("SetSubscription", pb.TaskSetSubscriptionRequest, self._setter.set)
        add("SetOrderedSubscription", pb.TaskSetSubscriptionRequest, self._setter.set_ordered)
        add("AddDeadLetter", pb.TaskAddDeadLetterRequest, self._add_dead_letter)
        add("DeleteSubscription", pb.TaskDeleteSubscriptionRequest, self._delete)
        add("SkipPruned", pb.TaskSkipPrunedRequest, self._skip_pruned)

    async def _delete(self, call: Call, request: pb.TaskDeleteSubscriptionRequest) -> None:
        check_size("the name of a subscription", request.name, NAME_BYTES_MAX)
        tag = idempotency_tag_of(call, b"delete_subscription", call.request)
        result = await self._catalog.propose(call, TaskCommand(delete_subscription=request), tag)
        last_id = int(result.body) if result.body else None
        await self._cancel_dead_letters(call, request.name, last_id)
        await self._catalog.wait_for_old_messages_removed(request.name)
        call.reply(self._replica.header(result.revision))

    async def _cancel_dead_letters(self, call: Call, name: str, last_id: int | None) -> None:
        """Cancel the dead letters of a deleted subscription, whose other messages the command itself has removed.

        One with an id above `last_id` belongs to a new subscription with the same name, and must stay.
        """
        store = self._replica.store
        queue = SUBSCRIPTION_QUEUE + name
        budget = store.budget()
        for prefix in message_prefixes(name):
            after = ""
            while page := list_tasks(store, after, PAGE, prefix, pb.FAILED):
                ids = [status.task.id for status in page if status.task.queue == queue]
                if last_id is not None:
                    ids = [id_ for id_ in ids if _subscription_id(id_, prefix) <= last_id]
                await self._catalog.cancel(call, ids)
                await budget.pause_if_spent()
                after = page[-1].task.id

    async def _add_dead_letter(self, call: Call, request: pb.TaskAddDeadLetterRequest) -> None:
        check_name("the name of a subscription", request.name)
        fits_in_id = 0 < request.place.revision <= _ID_REVISION_MAX and request.place.sub <= _ID_POSITION_MAX
        if not fits_in_id:
            raise bad_request("a dead letter needs the revision and position of its change")

        request.DiscardUnknownFields()
        request.key = request.key[: messages.KEY_BYTES_MAX]
        request.error = shorten(request.error, ERROR_LENGTH_MAX)
        request.attempts = min(request.attempts, _ATTEMPTS_MAX)
        if not self._quota.can_drain:
            raise NO_SPACE.fresh()
        tag = idempotency_tag_of(call, b"add_dead_letter", call.request)
        result = await self._catalog.propose(call, TaskCommand(add_dead_letter=request), tag)
        call.reply(self._replica.header(result.revision))

    async def _skip_pruned(self, call: Call, request: pb.TaskSkipPrunedRequest) -> None:
        """Tell an ordered subscriber where to continue in a pruned history, and whether it has missed changes."""
        if not 0 <= request.after.revision < schema.REVISION_MAX:
            raise bad_request(f"there is no revision {request.after.revision}")
        await self._replica.linearizable()
        queue = SUBSCRIPTION_QUEUE + request.name
        subscription = self._ordered_subscription_for(call, queue)

        # If the subscription would resume at a pruned revision, move it past those, and record any gap.
        if self._catch_up.is_behind(subscription):
            await self._catch_up.catch_up(queue)

        # Take the later offset, since the subscriber may have read further than it has stored.
        stored_offset = offset_of(self._replica.store, subscription)
        offset = max(stored_offset, request.after, key=row_after)  # offsets are compared by their rows in the history
        gap = subscription.gap if has_open_gap(subscription, offset) else None
        response = pb.TaskSkipPrunedResponse(from_revision=resume_revision(subscription, offset), gap=gap)
        if gap is not None:  # leave out what the subscriber held during the pruning, and has completed since
            response.gap.first_revision = max(gap.first_revision, next_revision(stored_offset))
            if subscription.missed_revision <= gap.last_revision:
                await confirm_gap(self._replica, queue, gap)
        self._service.reply(call, response)

    def _ordered_subscription_for(self, call: Call, queue: str) -> Subscription:
        """Return the queue's ordered subscription. Raises KvError if there is none, or the caller may not use it."""
        store = self._replica.store
        ledger = self._tasks.ledger
        if store.auth.enabled:
            check(refuse_taking_tasks(store.auth, self._auth.identify(call), [queue], ledger))
        subscription = ledger.subscriptions.get(queue)
        if subscription is None or not subscription.is_ordered:
            raise NO_SUBSCRIPTION.fresh()
        return subscription

    async def _list(self, call: Call, request: pb.TaskSubscriptionsRequest) -> None:
        await self._replica.linearizable()
        table = self._replica.store.auth
        who = self._auth.identify(call)
        check(table.refuse_stale(who))

        def is_listed(name: str) -> bool:
            return name > request.after and refuse_reading_queue(table, who, SUBSCRIPTION_QUEUE + name) is None

        # Get the subscriptions with their counts of unread messages. One beyond the page shows that there are more.
        subscriptions = await self._lag.measure(is_listed, PAGE + 1)
        check_unchanged(self._replica, table)  # if the permissions have changed meanwhile, the client must retry
        for subscription in subscriptions:
            may_read_keys = table.refuse_read(who, subscription.key, subscription.range_end) is None
            if not may_read_keys:
                _hide_keys(subscription)
        response = pb.TaskSubscriptionsResponse(subscriptions=subscriptions[:PAGE], more=len(subscriptions) > PAGE)
        self._service.reply(call, response)


def _subscription_id(message_id: str, prefix: str) -> int:
    """Return the id of the subscription that has created a message: 7 for "mail/7/1042.0" and the prefix "mail/"."""
    digits, _, _ = message_id.removeprefix(prefix).partition("/")
    return int(digits) if digits.isdecimal() else 0


def _hide_keys(subscription: Subscription) -> None:
    """Clear all that would tell a user something about the subscribed keys."""
    subscription.key = b""
    subscription.range_end = b""
    subscription.pattern = ""
    subscription.unread = 0
    subscription.has_more_unread = False
    subscription.ClearField("deferred")  # this field holds digests of keys, from which the keys could be guessed

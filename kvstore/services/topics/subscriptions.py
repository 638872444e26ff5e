"""Creates, changes, deletes and lists subscriptions, of which there are two kinds.

A *consumer group* gets its messages through a task queue. An *ordered* subscriber reads the history itself, and stores
its offset in a key. An ordered subscription is *unregistered* if it has that key but no stored definition. That is the
case with older clients, and in a cluster below the feature level LEVEL_DELIVERY.

A request with `keep` comes from a consumer that connects: it creates a missing subscription, and keeps an existing one.
"""

import asyncio
from functools import partial
from typing import Any, Final, final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import (
    ERROR_LENGTH_MAX,
    NAME_BYTES_MAX,
    message_prefixes,
    shorten,
)
from kvstore.common.topics import foreign_syntax, pattern_prefix
from kvstore.errors import FUTURE_REVISION, NO_SPACE, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.records import pruned_error, revision_since
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.watch import EMPTY_RANGE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.members.features import CONSUMER_GROUPS
from kvstore.server.requests.proposal import Answer, Proposal
from kvstore.server.server import KvServer
from kvstore.services.permissions import check, check_unchanged
from kvstore.services.tasks.checks import bad_request, check_name, check_size
from kvstore.services.tasks.old_levels import check_for_old_levels
from kvstore.services.tasks.service import TaskService
from kvstore.services.topics import messages
from kvstore.services.topics.lag import LagMeter
from kvstore.services.topics.warning import warning_for
from kvstore.state.applier import AppliedResult
from kvstore.state.command import Op
from kvstore.state.tasks.admission.permissions import (
    refuse_command_basic,
    refuse_reading_queue,
    refuse_taking_tasks,
    refuse_writing_queue,
)
from kvstore.state.tasks.reads import list_tasks
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import NO_SUBSCRIPTION, OPTIONS, updated
from kvstore.state.tasks.timer_rows import SECOND
from kvstore.state.topics.gaps import has_open_gap, resume_revision, row_after
from kvstore.state.topics.offsets import offset_of, stored_offset
from kvstore.state.topics.subscriptions import NO_KEYS

SUBSCRIPTION_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - len(SUBSCRIPTION_QUEUE)  # the name is part of a queue's name
KEY_BYTES_MAX: Final = 4096  # bounded, because every member has all subscriptions in memory
PAGE: Final = 500  # maximum number of subscriptions per response, and of tasks cancelled per batch
SKEW_SECONDS: Final = 2  # how far a start time may lie in the future, since the client's clock may be ahead
CLEARING_POLL_SECONDS: Final = 0.05
CLEARING_POLLS: Final = 40  # maximum number of polls while waiting for old messages to be removed

_ORDERED_FEATURE: Final = "ordered subscriptions"
# The fields that a client may set
_CLIENT_FIELDS: Final = frozenset(("name", "key", "range_end", "pattern", "kind", "is_ordered", *OPTIONS))


@final
class SubscriptionService:
    def __init__(self, server: KvServer, tasks: TaskService) -> None:
        self._server = server
        self._tasks = tasks
        self._lag = LagMeter(server)

    def register(self, rpc: RpcServer) -> None:
        add = partial(self._tasks.add_method, rpc)
        add("Subscriptions", pb.TaskSubscriptionsRequest, self._list)
        add("SetSubscription", pb.TaskSetSubscriptionRequest, self._set)
        add("SetOrderedSubscription", pb.TaskSetSubscriptionRequest, self._set_ordered)
        add("AddDeadLetter", pb.TaskAddDeadLetterRequest, self._add_dead_letter)
        add("DeleteSubscription", pb.TaskDeleteSubscriptionRequest, self._delete)
        add("SkipPruned", pb.TaskSkipPrunedRequest, self._skip_pruned)

    async def _propose(self, call: Call, *commands: TaskCommand) -> list[AppliedResult]:
        """Propose the commands together. Raises the KvError of the first one that is refused."""
        who = self._server.auth.identify(call)
        futures: list[asyncio.Future[Any]] = []
        proposals = []
        for command in commands:
            future = asyncio.get_running_loop().create_future()
            futures.append(future)
            proposals.append(Proposal(Op.TASK, command.SerializeToString(), Answer(future), who.user, who.revision))
        self._server.propose(proposals)

        results = await asyncio.gather(*futures)
        for result in results:
            if isinstance(result, KvError):
                raise result.fresh()
        return results

    async def _set_ordered(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        request.subscription.is_ordered = True
        await self._set(call, request)

    async def _set(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        """Create, change or seek a subscription."""
        server = self._server
        requested = request.subscription
        request.DiscardUnknownFields()
        fill_in(requested)
        is_ordered_subscriber_connecting = requested.is_ordered and request.keep
        if not is_ordered_subscriber_connecting:
            await server.features.require(CONSUMER_GROUPS)

        has_start = bool(request.from_time or request.from_revision)
        needs_current_state = has_start or bool(foreign_syntax(requested.pattern))
        if needs_current_state or not self._has_delivery_level:
            await server.linearizable()
            # Check the permissions first, because the other errors reveal something about the keys.
            self._check_permissions(call, request)
            self._check_pattern(requested)
            self._resolve_start(request)

        if not self._has_delivery_level:
            # Ordered subscriptions cannot be registered below LEVEL_DELIVERY. Report success anyway, since
            # the subscriber works without a registration.
            if is_ordered_subscriber_connecting:
                self._tasks.reply(call, pb.TaskSetSubscriptionResponse())
                return
            changes_unregistered = not request.keep and self._is_unregistered(requested.name)
            if requested.is_ordered or changes_unregistered:
                await self._require_ordered(call, requested.name)
            else:
                self._fill_in_omitted(request)

        command = TaskCommand(set_subscription=request)
        check_for_old_levels(server.store, server.tasks.ledger, command, self._server.auth.identify(call))
        text = warning_for(server.store, request, self._existing(requested.name))
        warning = pb.TaskSetSubscriptionResponse(warning=text).SerializeToString()
        [result] = await self._propose(call, command)
        await self._wait_for_old_messages_removed(requested.name)
        # Only an ordered subscription's result has a body. Concatenated protobuf messages are parsed as one.
        pause = self._encode_pause(requested.name) if result.body else b""
        call.reply(server.header(result.revision) + result.body + pause + warning)

    async def _require_ordered(self, call: Call, name: str) -> None:
        """Raise KvError unless the caller may change the subscription, and the cluster supports ordered ones."""
        who = self._server.auth.identify(call)
        check(refuse_writing_queue(self._server.store.auth, who, SUBSCRIPTION_QUEUE + name))
        await self._server.features.require_level(_ORDERED_FEATURE, schema.LEVEL_DELIVERY, who.user)

    def _encode_pause(self, name: str) -> bytes:
        """Return the encoded response field that tells a new subscriber that its queue is paused, or b""."""
        queue = self._server.tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + name)
        if queue is None or not queue.row.paused:
            return b""
        paused = Subscription(queue=pb.TaskQueue(paused=True))
        return pb.TaskSetSubscriptionResponse(subscription=paused).SerializeToString()

    @property
    def _has_delivery_level(self) -> bool:
        return self._server.store.feature_level >= schema.LEVEL_DELIVERY

    def _existing(self, name: str) -> Subscription | None:
        return self._server.tasks.ledger.subscriptions.get(SUBSCRIPTION_QUEUE + name)

    def _is_unregistered(self, name: str) -> bool:
        return self._existing(name) is None and stored_offset(self._server.store, name) is not None

    def _check_permissions(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        store = self._server.store
        ledger = self._server.tasks.ledger
        if store.auth.enabled:
            command = TaskCommand(set_subscription=request)
            check(refuse_command_basic(store.auth, self._server.auth.identify(call), command, TaskRows(store), ledger))

    def _check_pattern(self, requested: Subscription) -> None:
        """Refuse a new pattern that looks like another system's wildcards, unless a topic has exactly that name."""
        existing = self._existing(requested.name)
        if existing is not None and existing.pattern == requested.pattern:
            return
        if self._is_unregistered(requested.name):
            return  # its pattern is unknown, and is assumed to be unchanged
        problem = foreign_syntax(requested.pattern)
        if problem and not self._has_topic(requested):
            raise bad_request(problem)

    def _resolve_start(self, request: pb.TaskSetSubscriptionRequest) -> None:
        """Set `from_revision` from the request's start time, if it has one, and validate it. Raises KvError."""
        store = self._server.store
        requested = request.subscription
        existing = self._existing(requested.name)
        has_offset_key = stored_offset(store, requested.name) is not None

        has_position = has_offset_key if requested.is_ordered else existing is not None
        if request.keep and has_position:
            # Ignore the requested start position: the subscription exists, and that position may be pruned by now.
            request.ClearField("from_revision")
            request.from_time = 0
        if request.from_time:
            request.from_revision = self._revision_since(request.from_time)
        if request.from_revision < 0:
            raise bad_request(f"from_revision cannot be negative, but is {request.from_revision}")
        if request.from_revision > store.current_revision + 1:
            raise FUTURE_REVISION.fresh()

        exists = existing is not None or has_offset_key
        is_seek = request.from_revision > 0 and not request.keep
        if exists and is_seek:
            self._check_not_pruned(updated(existing, requested), request.from_revision)

    def _check_not_pruned(self, subscription: Subscription, revision: int) -> None:
        store = self._server.store
        horizon = 0  # the history of the subscribed keys has been pruned before this revision
        if subscription.key:
            horizon = store.horizon.highest(*range_bounds(subscription.key, subscription.range_end))
        first_needed = max(revision, 2)  # revision 1 is the empty store, and has no change
        if first_needed < max(horizon, store.first_revision):
            raise pruned_error(store, f"revision {revision}", horizon)

    def _has_topic(self, requested: Subscription) -> bool:
        """Whether there is a topic with exactly the name of the pattern."""
        if not requested.key.endswith(requested.pattern.encode() + b"/"):
            return False
        scan = self._server.store.scan_latest(requested.key, requested.range_end)
        # A scan stops early if it meets many keys of a revoked lease. Those keys also show that the topic exists.
        return bool(scan.rows(1)) or not scan.done

    def _revision_since(self, time: int) -> int:
        clock_correction = read_offset(self._server.store)
        now = self._server.log_time() - clock_correction
        ahead = (time - now) / SECOND
        if ahead > SKEW_SECONDS:
            raise KvError(FUTURE_REVISION.code, f"kvstore: the start lies {ahead:.0f} s in the future")
        return revision_since(self._server.store, time)

    def _fill_in_omitted(self, request: pb.TaskSetSubscriptionRequest) -> None:
        """Fill in the settings that the request omits. Below LEVEL_DELIVERY, apply overwrites all settings."""
        subscription = updated(self._existing(request.subscription.name), request.subscription)
        if not subscription.key:
            raise NO_KEYS.fresh()
        _clear_cluster_fields(subscription)
        request.subscription.CopyFrom(subscription)
        request.request_id = 0

    async def _wait_for_old_messages_removed(self, name: str) -> None:
        """Wait briefly until old messages are removed, so that a list right after a seek does not show them."""
        for _ in range(CLEARING_POLLS):
            queue = self._server.tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + name)
            if queue is None or not queue.row.clearing:
                return
            await asyncio.sleep(CLEARING_POLL_SECONDS)

    async def _delete(self, call: Call, request: pb.TaskDeleteSubscriptionRequest) -> None:
        check_size("the name of a subscription", request.name, NAME_BYTES_MAX)
        await self._server.features.require(CONSUMER_GROUPS)
        if self._is_unregistered(request.name):
            await self._require_ordered(call, request.name)
        # From LEVEL_DELIVERY on, apply removes the unfinished messages, so cancel only the dead letters here.
        # Cancelling the others could affect a new subscription with the same name.
        state = pb.FAILED if self._has_delivery_level else pb.UNKNOWN  # UNKNOWN lists the tasks in any state
        await self._propose(call, TaskCommand(delete_subscription=request))

        store = self._server.store
        queue = SUBSCRIPTION_QUEUE + request.name
        budget = store.budget()
        for prefix in message_prefixes(request.name):
            after = ""
            while page := list_tasks(store, after, PAGE, prefix, state):
                ids = [status.task.id for status in page if status.task.queue == queue]
                cancellations = [TaskCommand(cancel=pb.TaskCancelRequest(id=id_)) for id_ in ids]
                await self._propose(call, *cancellations)
                await budget.pause_if_spent()
                after = page[-1].task.id
        await self._wait_for_old_messages_removed(request.name)
        self._tasks.reply(call, pb.TaskDeleteSubscriptionResponse())

    async def _add_dead_letter(self, call: Call, request: pb.TaskAddDeadLetterRequest) -> None:
        check_name("the name of a subscription", request.name)
        # Both numbers become a part of the dead letter's id, which has room for 18 and 9 digits.
        if not 0 < request.place.revision < 10**18 or request.place.sub >= 10**9:
            raise bad_request("a dead letter needs the revision and position of its change")

        request.DiscardUnknownFields()
        request.key = request.key[: messages.KEY_BYTES_MAX]
        request.error = shorten(request.error, ERROR_LENGTH_MAX)
        request.attempts = min(request.attempts, 2**31)
        if not self._server.quota.can_drain:
            raise NO_SPACE.fresh()
        await self._propose(call, TaskCommand(add_dead_letter=request))
        self._tasks.reply(call, pb.TaskAddDeadLetterResponse())

    async def _skip_pruned(self, call: Call, request: pb.TaskSkipPrunedRequest) -> None:
        """Tell an ordered subscriber where to continue in a pruned history, and whether it has missed changes."""
        if not 0 <= request.after.revision < schema.REVISION_MAX:
            raise bad_request(f"there is no revision {request.after.revision}")
        await self._server.linearizable()
        store = self._server.store
        ledger = self._server.tasks.ledger
        queue = SUBSCRIPTION_QUEUE + request.name
        if store.auth.enabled:
            check(refuse_taking_tasks(store.auth, self._server.auth.identify(call), [queue], ledger))
        subscription = ledger.subscriptions.get(queue)
        if subscription is None or not subscription.is_ordered:
            raise NO_SUBSCRIPTION.fresh()

        retention = self._server.history.subscriptions
        if retention.is_behind(subscription):
            await retention.catch_up(queue)
        # Take the later offset, since the subscriber may have read further than it has stored.
        offset = max(offset_of(store, subscription), request.after, key=row_after)
        gap = subscription.gap if has_open_gap(subscription, offset) else None
        self._tasks.reply(call, pb.TaskSkipPrunedResponse(from_revision=resume_revision(subscription, offset), gap=gap))

    async def _list(self, call: Call, request: pb.TaskSubscriptionsRequest) -> None:
        await self._server.linearizable()
        table = self._server.store.auth
        who = self._server.auth.identify(call)
        check(table.refuse_stale(who))

        def is_listed(name: str) -> bool:
            return name > request.after and refuse_reading_queue(table, who, SUBSCRIPTION_QUEUE + name) is None

        subscriptions = await self._lag.measure(is_listed, PAGE + 1)
        check_unchanged(self._server, table)
        for subscription in subscriptions:
            if table.refuse_read(who, subscription.key, subscription.range_end) is not None:
                _hide_keys(subscription)
        response = pb.TaskSubscriptionsResponse(subscriptions=subscriptions[:PAGE], more=len(subscriptions) > PAGE)
        self._tasks.reply(call, response)


def fill_in(subscription: Subscription) -> None:
    """Validate a client's subscription, and derive the keys of its topics. Raises KvError."""
    check_name("the name of a subscription", subscription.name)
    # An ordered subscription's name may have slashes.
    has_slash = "/" in subscription.name and not subscription.is_ordered
    if has_slash or len(subscription.name.encode()) > SUBSCRIPTION_NAME_BYTES_MAX:
        raise bad_request(
            f"a subscription name can have at most {SUBSCRIPTION_NAME_BYTES_MAX} bytes and no slash: "
            f"{subscription.name!r}"
        )
    for name in ("backoff_ms", "backoff_max_ms", "run_timeout_ms"):
        if not 0 <= getattr(subscription, name) <= DURATION_MS_MAX:
            raise bad_request(f"{name} is {getattr(subscription, name)}: it must be from 0 to 100 years")
    check_size("the key of a subscription", subscription.key, KEY_BYTES_MAX)
    check_size("the range end of a subscription", subscription.range_end, KEY_BYTES_MAX)

    _clear_cluster_fields(subscription)
    if subscription.pattern:
        try:
            subscription.key = pattern_prefix(subscription.pattern)
        except ValueError as error:
            raise bad_request(str(error)) from None
        subscription.range_end = schema.after(subscription.key)
        subscription.kind = Change.PUT
    elif subscription.range_end and not subscription.key:
        raise bad_request("a subscription needs either a topic or a range of keys")
    # An empty range_end means a single key, and a zero byte means no end.
    if subscription.range_end not in (b"", b"\0") and subscription.key >= subscription.range_end:
        raise bad_request(EMPTY_RANGE)


def _clear_cluster_fields(subscription: Subscription) -> None:
    """Clear the fields that only the cluster may set."""
    for field, _ in subscription.ListFields():
        if field.name not in _CLIENT_FIELDS:
            subscription.ClearField(field.name)  # type: ignore[arg-type]


def _hide_keys(subscription: Subscription) -> None:
    """Clear all that would tell a user something about the subscribed keys."""
    subscription.key = b""
    subscription.range_end = b""
    subscription.pattern = ""
    subscription.unread = 0
    subscription.has_more_unread = False
    subscription.ClearField("deferred")  # this field holds digests of keys, from which the keys could be guessed

"""Creates, changes, deletes and lists subscriptions. The consumers of a group are workers (workers.py)."""

import asyncio
from functools import partial
from typing import Any, Final, final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import (
    BACKOFF_MAX_MS,
    BACKOFF_MS,
    ERROR_LENGTH_MAX,
    NAME_BYTES_MAX,
    RETRIES,
    message_prefixes,
    shorten,
)
from kvstore.common.topics import foreign_syntax, pattern_prefix
from kvstore.errors import FUTURE_REVISION, NO_SPACE, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.records import pruned_error, pruned_warning, revision_since, snapshot_warning
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.watch import EMPTY_RANGE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.history_pb2 import Change
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.members.features import CONSUMER_GROUPS
from kvstore.server.requests.proposal import Answer, Proposal
from kvstore.server.server import KvServer
from kvstore.services.permissions import check, check_unchanged
from kvstore.services.tasks.checks import bad_request, check_early, check_name, check_size
from kvstore.services.tasks.service import TaskService
from kvstore.services.topics import dispatch
from kvstore.services.topics.lag import LagMeter
from kvstore.state.applier import AppliedResult
from kvstore.state.command import Op
from kvstore.state.tasks.admission.permissions import refuse, refuse_change, refuse_queue, refuse_work_isolated
from kvstore.state.tasks.reads import list_tasks
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import NO_SUBSCRIPTION, OPTIONS, has_start, keys_of, updated
from kvstore.state.tasks.timer_rows import SECOND
from kvstore.state.topics.gaps import has_open_gap, resume_revision, row_after
from kvstore.state.topics.offsets import offset_of, stored_offset
from kvstore.state.topics.subscriptions import NO_KEYS

SUBSCRIPTION_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - len(SUBSCRIPTION_QUEUE)  # the name is part of a queue's name
KEY_BYTES_MAX: Final = 4096  # bounded, because every member has all subscriptions in memory
PAGE: Final = 500  # maximum number of subscriptions per response, and of tasks cancelled per batch
SAMPLE_KEYS: Final = 16  # how many keys of a new subscription are checked for being older than the history
SKEW_SECONDS: Final = 2  # how far a start time may lie in the future, since the client's clock may be ahead
CLEARING_POLL_SECONDS: Final = 0.05
CLEARING_POLLS: Final = 40  # maximum number of polls while waiting for old messages to be removed

_ORDERED: Final = "ordered subscriptions"
_DEFAULTS: Final = Subscription(
    retries=RETRIES, backoff_ms=BACKOFF_MS, backoff_max_ms=BACKOFF_MAX_MS
).SerializeToString()
# The fields that a client may set
_GIVEN: Final = frozenset(("name", "key", "range_end", "pattern", "kind", "is_ordered", *OPTIONS))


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

    async def _set_ordered(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        request.subscription.is_ordered = True
        await self._set(call, request)

    async def _set(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        server = self._server
        wanted = request.subscription
        request.DiscardUnknownFields()
        fill_in(wanted)
        if not (wanted.is_ordered and request.keep):
            await server.features.require(CONSUMER_GROUPS)
        if request.from_time or request.from_revision or foreign_syntax(wanted.pattern) or not self._has_level:
            await server.linearizable()
            self._check_against_store(call, request)
        if not self._has_level:
            # Ordered subscriptions cannot be registered below LEVEL_DELIVERY. Report success anyway, since
            # the subscriber works without a registration.
            if wanted.is_ordered and request.keep:
                self._tasks.reply(call, pb.TaskSetSubscriptionResponse())
                return
            if wanted.is_ordered or (not request.keep and self._is_unregistered(wanted.name)):
                await self._require_ordered(call, wanted.name)
            else:
                self._complete_for_older_members(request)
        command = TaskCommand(set_subscription=request)
        check_early(server.store, server.tasks.ledger, command, self._server.auth.identify(call))
        warning = pb.TaskSetSubscriptionResponse(warning=self._warning(request)).SerializeToString()
        [result] = await self._propose(call, command)
        await self._wait_cleared(wanted.name)
        pause = self._pause_of(wanted.name) if result.body else b""
        call.reply(server.header(result.revision) + result.body + pause + warning)

    def _warning(self, request: pb.TaskSetSubscriptionRequest) -> str:
        """Return how the effect of a request differs from what its caller may expect, or ""."""
        wanted = request.subscription
        known = self._known(request.subscription.name)
        source = updated(known, wanted)
        if known is not None and request.keep:
            # An ordered subscription takes the options that it does not have yet.
            given = [one for one in OPTIONS if known.HasField(one) or not known.is_ordered]
            old, new = [Subscription.FromString(_DEFAULTS + one.SerializeToString()) for one in (known, source)]
            others = [one.removesuffix("_ms") for one in given if getattr(old, one) != getattr(new, one)]
            return (
                f"the subscription {known.name} keeps its own {', '.join(others)}; set it to change that"
                if others
                else ""
            )
        if known is not None and not (has_start(request) or known.is_ordered or keys_of(source) == keys_of(known)):
            return f"{known.name} reads its new topic or keys only from where it has read to; seek to choose the point"
        if undated := snapshot_warning(self._server.store, 0, request.from_time):
            return undated
        if known is not None and has_start(request) and not self._has_level:
            return f"below feature level 2, the messages that {known.name} has queued stay, and may arrive twice"
        store = self._server.store
        keys = range_bounds(source.key, source.range_end)
        if known is None and not (source.pattern or request.from_revision or request.from_time or request.only_new):
            sample = [KeyValue.FromString(row) for _, row in store.scan(*schema.latest_rows(*keys)).rows(SAMPLE_KEYS)]
            if any(kv.mod_revision < store.pruned.highest(*range_bounds(kv.key, b"")) for kv in sample):
                return f"{wanted.name} omits keys that are older than the history; `get` them, and give it a start"
        return pruned_warning(store, request.from_revision, [keys])

    async def _require_ordered(self, call: Call, name: str) -> None:
        who = self._server.auth.identify(call)
        check(refuse_change(self._server.store.auth, who, SUBSCRIPTION_QUEUE + name))
        await self._server.features.require_level(_ORDERED, schema.LEVEL_DELIVERY, who.user)

    def _pause_of(self, name: str) -> bytes:
        """Return the encoded response field that tells a new subscriber that its queue is paused, or b""."""
        queue = self._server.tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + name)
        if queue is None or not queue.row.paused:
            return b""
        paused = Subscription(queue=pb.TaskQueue(paused=True))
        return pb.TaskSetSubscriptionResponse(subscription=paused).SerializeToString()

    @property
    def _has_level(self) -> bool:
        return self._server.store.feature_level >= schema.LEVEL_DELIVERY

    def _known(self, name: str) -> Subscription | None:
        return self._server.tasks.ledger.sources.get(SUBSCRIPTION_QUEUE + name)

    def _is_unregistered(self, name: str) -> bool:
        return self._known(name) is None and stored_offset(self._server.store, name) is not None

    def _check_against_store(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        """Check the pattern and the start position, and convert a start time to a revision. Raises KvError."""
        store = self._server.store
        wanted = request.subscription
        ledger = self._server.tasks.ledger
        if store.auth.enabled:  # check permissions first, because the errors below reveal something about the keys
            command = TaskCommand(set_subscription=request)
            check(refuse(store.auth, command, self._server.auth.identify(call), TaskRows(store), ledger))
        known = self._known(wanted.name)
        has_offset = stored_offset(store, wanted.name) is not None
        is_new_pattern = not has_offset if known is None else known.pattern != wanted.pattern
        if is_new_pattern and (error := foreign_syntax(wanted.pattern)) and not self._has_topic(wanted):
            raise bad_request(error)
        if request.keep and (has_offset if wanted.is_ordered else known is not None):
            # Ignore the requested start position: the subscription exists, and that position may be pruned by now.
            request.ClearField("from_revision")
            request.from_time = 0
        if request.from_time:
            request.from_revision = self._revision_since(request.from_time)
        if request.from_revision < 0:
            raise bad_request(f"from_revision cannot be negative, but is {request.from_revision}")
        if request.from_revision > store.current_revision + 1:
            raise FUTURE_REVISION.fresh()
        if request.from_revision and not request.keep and (known is not None or has_offset):
            source = updated(known, wanted)
            first = store.horizon.highest(*range_bounds(source.key, source.range_end)) if source.key else 0
            if max(request.from_revision, 2) < max(first, store.first_revision):
                raise pruned_error(store, f"revision {request.from_revision}", first)

    def _has_topic(self, wanted: Subscription) -> bool:
        """Whether there is a topic with exactly the name of the pattern."""
        if not wanted.key.endswith(wanted.pattern.encode() + b"/"):
            return False
        scan = self._server.store.scan_latest(wanted.key, wanted.range_end)
        # A scan stops early if it meets many keys of a revoked lease. Those keys also show that the topic exists.
        return bool(scan.rows(1)) or not scan.done

    def _revision_since(self, time: int) -> int:
        ahead = (time - (self._server.log_time() - read_offset(self._server.store))) / SECOND
        if ahead > SKEW_SECONDS:
            raise KvError(FUTURE_REVISION.code, f"kvstore: the start lies {ahead:.0f} s in the future")
        return revision_since(self._server.store, time)

    def _complete_for_older_members(self, request: pb.TaskSetSubscriptionRequest) -> None:
        """Fill in the settings that the request omits. Below LEVEL_DELIVERY, apply overwrites all settings."""
        source = updated(self._known(request.subscription.name), request.subscription)
        if not source.key:
            raise NO_KEYS.fresh()
        _clear_state(source)
        request.subscription.CopyFrom(source)
        request.request_id = 0

    async def _wait_cleared(self, name: str) -> None:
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
        state = pb.FAILED if self._has_level else pb.UNKNOWN
        await self._propose(call, TaskCommand(delete_subscription=request))
        store = self._server.store
        queue = SUBSCRIPTION_QUEUE + request.name
        budget = store.budget()
        for prefix in message_prefixes(request.name):
            after = ""
            while page := list_tasks(store, after, PAGE, prefix, state):
                ids = [status.task.id for status in page if status.task.queue == queue]
                await self._propose(call, *[TaskCommand(cancel=pb.TaskCancelRequest(id=id_)) for id_ in ids])
                await budget.pause_if_spent()
                after = page[-1].task.id
        await self._wait_cleared(request.name)
        self._tasks.reply(call, pb.TaskDeleteSubscriptionResponse())

    async def _add_dead_letter(self, call: Call, request: pb.TaskAddDeadLetterRequest) -> None:
        check_name("the name of a subscription", request.name)
        if not 0 < request.place.revision < 10**18 or request.place.sub >= 10**9:
            raise bad_request("a dead letter needs the revision and position of its change")
        request.DiscardUnknownFields()
        request.key, request.error = request.key[: dispatch.KEY_BYTES_MAX], shorten(request.error, ERROR_LENGTH_MAX)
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
            check(refuse_work_isolated(store.auth, [queue], self._server.auth.identify(call), ledger))
        source = ledger.sources.get(queue)
        if source is None or not source.is_ordered:
            raise NO_SUBSCRIPTION.fresh()
        retention = self._server.history.subscriptions
        if retention.is_behind(source):
            await retention.catch_up(queue)
        offset = max(offset_of(store, source), request.after, key=row_after)
        gap = source.gap if has_open_gap(source, offset) else None
        self._tasks.reply(call, pb.TaskSkipPrunedResponse(from_revision=resume_revision(source, offset), gap=gap))

    async def _list(self, call: Call, request: pb.TaskSubscriptionsRequest) -> None:
        await self._server.linearizable()
        table = self._server.store.auth
        who = self._server.auth.identify(call)
        check(table.refuse_stale(who))
        found = await self._lag.measure(
            lambda name: name > request.after and refuse_queue(table, who, SUBSCRIPTION_QUEUE + name) is None, PAGE + 1
        )
        check_unchanged(self._server, table)
        for one in found:
            if table.refuse_read(who, one.key, one.range_end) is not None:
                one.key = b""
                one.range_end = b""
                one.pattern = ""
                one.unread = 0
                one.has_more_unread = False
                one.ClearField("deferred")  # this field holds digests of keys, from which the keys could be guessed
        self._tasks.reply(call, pb.TaskSubscriptionsResponse(subscriptions=found[:PAGE], more=len(found) > PAGE))


def fill_in(wanted: Subscription) -> None:
    """Validate a client's subscription, and derive the keys of its topics. Raises KvError."""
    check_name("the name of a subscription", wanted.name)
    has_slash = "/" in wanted.name and not wanted.is_ordered  # an ordered subscription's name may have slashes
    if has_slash or len(wanted.name.encode()) > SUBSCRIPTION_NAME_BYTES_MAX:
        raise bad_request(
            f"a subscription name can have at most {SUBSCRIPTION_NAME_BYTES_MAX} bytes and no slash: {wanted.name!r}"
        )
    for name in ("backoff_ms", "backoff_max_ms", "run_timeout_ms"):
        if not 0 <= getattr(wanted, name) <= DURATION_MS_MAX:
            raise bad_request(f"{name} is {getattr(wanted, name)}: it must be from 0 to 100 years")
    check_size("the key of a subscription", wanted.key, KEY_BYTES_MAX)
    check_size("the range end of a subscription", wanted.range_end, KEY_BYTES_MAX)
    _clear_state(wanted)
    if wanted.pattern:
        try:
            wanted.key = pattern_prefix(wanted.pattern)
        except ValueError as error:
            raise bad_request(str(error)) from None
        wanted.range_end = schema.after(wanted.key)
        wanted.kind = Change.PUT
    elif wanted.range_end and not wanted.key:
        raise bad_request("a subscription needs either a topic or a range of keys")
    if wanted.range_end not in (b"", b"\0") and wanted.key >= wanted.range_end:
        raise bad_request(EMPTY_RANGE)


def _clear_state(source: Subscription) -> None:
    """Clear the fields that only the cluster may set."""
    for field, _ in source.ListFields():
        if field.name not in _GIVEN:
            source.ClearField(field.name)  # type: ignore[arg-type]

"""The blocking client, for Django, Flask and scripts. It has the methods of Client, without `await`.

    with SyncClient("127.0.0.1:2379") as client:
        client.put("config/color", "green")
        with client.lock("jobs/nightly"):
            ...
        with client.watch("config/", prefix=True) as watch:
            for event in watch.events(): ...

Threads and forked processes can share one client. Each process opens its own connections.

Each class wraps an asyncio object, its `_target`, which lives on a background event loop. `blocking` wraps a coroutine
method, and `iterating` an async iterator. `making` (for a plain method) and `finding` (for a coroutine method) also
wrap the result in a blocking class.
"""

from asyncio import timeout as within
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path
from time import monotonic
from typing import Any, Generic, Protocol, Self, TypeVar

from kvstore.client import preload  # noqa: F401
from kvstore.client.auth import AuthCalls
from kvstore.client.blocking import (
    Blocking,
    BlockingContext,
    LoopThread,
    blocking,
    finding,
    iterate,
    iterating,
    loop_thread,
    making,
    with_shortcut,
)
from kvstore.client.blocking.direct_gets import DirectGets
from kvstore.client.client import Client
from kvstore.client.consumer import Consumer
from kvstore.client.durations import Duration
from kvstore.client.errors import WatchCanceled
from kvstore.client.fixed_settings import FixedSettings
from kvstore.client.history import Difference, Differences, Past, PastKeys
from kvstore.client.kv import DIAL_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from kvstore.client.lease import KeepAlive
from kvstore.client.recipes.election import Election
from kvstore.client.recipes.lock import LOCK_TTL, Lock
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.subscription import Subscription
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.types import Bytes, Change, Event, GetResult, Header, KeyValue, LeaseKept, Message, WatchResponse
from kvstore.client.watch import Watch
from kvstore.common.client_urls import default_endpoints
from kvstore.rpc import ChannelTls

T = TypeVar("T")
_C = TypeVar("_C", Consumer, Subscription)


class SyncAuthCalls(Blocking[AuthCalls]):
    enable = blocking(AuthCalls.enable)
    disable = blocking(AuthCalls.disable)
    status = blocking(AuthCalls.status)
    access = blocking(AuthCalls.access)
    set_access = blocking(AuthCalls.set_access)
    user_add = blocking(AuthCalls.user_add)
    user_get = blocking(AuthCalls.user_get)
    user_list = blocking(AuthCalls.user_list)
    user_delete = blocking(AuthCalls.user_delete)
    user_change_password = blocking(AuthCalls.user_change_password)
    user_grant_role = blocking(AuthCalls.user_grant_role)
    user_revoke_role = blocking(AuthCalls.user_revoke_role)
    role_add = blocking(AuthCalls.role_add)
    role_get = blocking(AuthCalls.role_get)
    role_list = blocking(AuthCalls.role_list)
    role_delete = blocking(AuthCalls.role_delete)
    role_grant_permission = blocking(AuthCalls.role_grant_permission)
    role_revoke_permission = blocking(AuthCalls.role_revoke_permission)


class SyncTaskCalls(Blocking[TaskCalls]):
    submit = blocking(TaskCalls.submit)
    submit_group = blocking(TaskCalls.submit_group)
    complete = blocking(TaskCalls.complete)
    complete_many = blocking(TaskCalls.complete_many)
    fail = blocking(TaskCalls.fail)
    cancel = blocking(TaskCalls.cancel)
    retry = blocking(TaskCalls.retry)
    dismiss = blocking(TaskCalls.dismiss)
    delete = blocking(TaskCalls.delete)
    delete_all = blocking(TaskCalls.delete_all)
    pause_schedule = blocking(TaskCalls.pause_schedule)
    get = blocking(TaskCalls.get)
    journal = blocking(TaskCalls.journal)
    find = blocking(TaskCalls.find)
    find_all = iterating(TaskCalls.find_all)
    queues = blocking(TaskCalls.queues)
    set_queue = blocking(TaskCalls.set_queue)
    schedules = blocking(TaskCalls.schedules)
    set_schedule = blocking(TaskCalls.set_schedule)
    delete_schedule = blocking(TaskCalls.delete_schedule)
    subscriptions = blocking(TaskCalls.subscriptions)
    set_subscription = blocking(TaskCalls.set_subscription)
    delete_subscription = blocking(TaskCalls.delete_subscription)


class SyncPast(Blocking[Past[T]], Generic[T]):
    """A stream of past keys or of differences, in key order. It can be iterated once."""

    @property
    def more(self) -> bool:
        """Whether the limit truncated the result. It is set after iteration."""
        return self._target.more

    def __iter__(self) -> Iterator[T]:
        return iterate(self._loop_thread, aiter(self._target))


class SyncPastKeys(Blocking[PastKeys]):
    """The keys of a range at a past revision."""

    @property
    def revision(self) -> int:
        return self._target.revision

    @property
    def time_ns(self) -> int:
        """Unix time of the revision, or 0 if it is unknown."""
        return self._target.time_ns

    @property
    def kvs(self) -> SyncPast[KeyValue]:
        return SyncPast(self._target.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)


class SyncDifferences(Blocking[Differences]):
    """The differences between two revisions."""

    @property
    def from_revision(self) -> int:
        return self._target.from_revision

    @property
    def to_revision(self) -> int:
        return self._target.to_revision

    @property
    def from_time_ns(self) -> int:
        return self._target.from_time_ns

    @property
    def to_time_ns(self) -> int:
        return self._target.to_time_ns

    @property
    def items(self) -> SyncPast[Difference]:
        return SyncPast(self._target.items)

    def __iter__(self) -> Iterator[Difference]:
        return iter(self.items)


class SyncWatch(BlockingContext[Watch]):
    """The blocking form of `Watch`. Iteration waits for the next change, and stops when any thread calls `close`."""

    def __iter__(self) -> Iterator[WatchResponse]:
        while (response := self._next(None)) is not None:
            yield response

    def events(self) -> Iterator[Event]:
        """Iterate over individual events instead of responses."""
        for response in self:
            yield from response.events

    def next(self, timeout: float | None = None) -> WatchResponse:
        """Wait for the next response. Raises `TimeoutError` after `timeout` seconds; the watch stays open."""
        response = self._next(timeout)
        if response is None:
            raise WatchCanceled("the watch was closed")
        return response

    def _next(self, timeout: float | None) -> WatchResponse | None:
        """Return the next response, or None if the watch is closed."""

        async def arrived() -> WatchResponse | None:
            async with within(timeout):
                return await anext(self._target, None)

        return self._loop_thread.run(arrived())

    def close(self) -> None:
        """Stop watching. What has already arrived can still be read."""
        self._loop_thread.call(self._target.close)


class _CanBeLost(Protocol):
    @property
    def is_lost(self) -> bool: ...
    async def lost(self) -> None: ...
    async def __aenter__(self) -> Any: ...
    async def __aexit__(self, kind: Any, error: Any, traceback: Any) -> None: ...


L = TypeVar("L", bound=_CanBeLost)


class _Leased(BlockingContext[L], Generic[L]):
    """The base of wrappers whose target depends on a lease."""

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired. Work that relies on it should then stop."""
        return self._target.is_lost

    def lost(self, timeout: float | None = None) -> bool:
        """Wait until `is_lost` is True and return True, or return False after `timeout` seconds."""

        async def lost() -> bool:
            try:
                async with within(timeout):
                    await self._target.lost()
            except TimeoutError:
                return False
            return True

        return self._loop_thread.run(lost())


class SyncKeepAlive(_Leased[KeepAlive]):
    @property
    def lease(self) -> int:
        return self._target.lease

    @property
    def ttl(self) -> int:
        """The granted TTL in seconds."""
        return self._target.ttl

    def __iter__(self) -> Iterator[LeaseKept]:
        """Yield each renewal until the lease is lost."""
        return iterate(self._loop_thread, self._target)


class SyncSession(_Leased[Session]):
    @property
    def lease(self) -> int:
        """The lease id, which `put` takes to attach a key to the session."""
        return self._target.lease


class SyncLock(_Leased[Lock]):
    """The blocking form of `Lock`."""

    @property
    def key(self) -> bytes:
        """The holder's key. It exists while the lock is held, which a transaction can check."""
        return self._target.key

    @property
    def revision(self) -> int:
        """The fencing token. Every later holder has a higher one."""
        return self._target.revision

    @property
    def header(self) -> Header:
        """The header of the response that confirmed the acquisition."""
        return self._target.header


class _Consuming(BlockingContext[_C]):
    def __exit__(self, *error: Any) -> None:
        try:
            super().__exit__(*error)
        finally:
            # The background loop has restored only its own copy of the trace context, so restore this thread's too.
            self._target._spans.restore_context()


class SyncSubscription(_Consuming[Subscription]):
    """The blocking form of `Subscription`. It can be iterated once."""

    done = blocking(Subscription.done)
    ack = blocking(Subscription.ack)
    failed = blocking(Subscription.failed)

    def __iter__(self) -> Iterator[Change]:
        """Yield the changes after the offset. Raises `RuntimeError` while another thread is iterating."""
        return self._own_target._loops.admit(self._target._spans.around(self._changes()))

    def _changes(self) -> Iterator[Change]:
        """Yield the changes. Do not read ahead, because the subscription must know which change is being handled."""
        thread, target = self._reach()
        thread.run(target._restart())
        while True:
            item = target._next_ready() or thread.run(target._next())
            if item is None:
                return
            if isinstance(item, PendingGap):
                item.report_blocking(thread.run)
            else:
                yield item

    def has(self, change: Change | Message) -> bool:
        """Return whether `done` can still commit the change, as far as this subscriber knows."""
        return self._target.has(change)

    @property
    def is_caught_up(self) -> bool:
        """Whether the changes that existed when iteration began have been read."""
        return self._target.is_caught_up


class SyncConsumer(_Consuming[Consumer]):
    """The blocking form of `Consumer`. It can be iterated once."""

    done = blocking(Consumer.done)
    ack = blocking(Consumer.ack)
    failed = blocking(Consumer.failed)

    def __iter__(self) -> Iterator[Message]:
        return self._target._spans.around(self._messages())

    def _messages(self) -> Iterator[Message]:
        thread, consumer = self._reach()
        # Nothing is read ahead, because taking a message from the consumer starts its attempt.
        while True:
            item = consumer._poll() or thread.run(consumer._next())
            if item is None:
                return
            if isinstance(item, PendingGap):
                item.report_blocking(thread.run)
            else:
                yield item

    def has(self, message: Message) -> bool:
        """Return whether the message is still assigned to this consumer, as far as the consumer knows."""
        return self._target.has(message)


class SyncElection(_Leased[Election]):
    """The blocking form of `Election`."""

    campaign = blocking(Election.campaign)
    proclaim = blocking(Election.proclaim)
    resign = blocking(Election.resign)
    leader = blocking(Election.leader)
    observe = iterating(Election.observe)

    @property
    def key(self) -> bytes:
        """The leader's key. It exists while this candidate leads, which a transaction can check."""
        return self._target.key

    @property
    def revision(self) -> int:
        """The fencing token. Every later leader has a higher one."""
        return self._target.revision


def _get(thread: LoopThread, client: Client, /, *args: Any, timeout: float | None = None, **options: Any) -> GetResult:
    """Run `Client.get`. For a single key, first try a direct get, which bypasses the background loop."""
    seconds = timeout or client._calls.timeout
    is_single_key = len(args) == 1 and not options
    if is_single_key and client._direct_gets is not None and seconds > 0:
        began = monotonic()
        result = client._direct_gets.get(thread, args[0], seconds)
        if result is not None:
            return result
        # Subtract the time spent on the direct get. Rounding gives many calls the same timeout header, and a member
        # parses a repeated header faster.
        spent = round(monotonic() - began, 2)
        timeout = seconds - min(spent, seconds / 2)
    return thread.run(client.get(*args, timeout=timeout, **options))


class SyncClient(Blocking[Client], FixedSettings):
    """The blocking form of `Client`, with the same arguments and methods.

    Use `with` and `for` where `Client` needs `async with` and `async for`. Threads can share a client, and a forked
    process opens its own connections. Call `close`, or use the client in a `with` block.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: float = TIMEOUT_SECONDS,
        dial_timeout: float = DIAL_TIMEOUT_SECONDS,
        tls: ChannelTls | None = None,
        user: str = "",
        password: str = "",
        token_file: str | Path | None = None,
        make_channel: Callable[[str], Any] | None = None,
        retry_writes: bool = True,
    ) -> None:
        make = partial(
            Client,
            default_endpoints() if endpoints is None else endpoints,
            timeout=timeout,
            dial_timeout=dial_timeout,
            tls=tls,
            user=user,
            password=password,
            token_file=token_file,
            make_channel=make_channel,
            retry_writes=retry_writes,
        )
        client = make()
        membership = client._membership

        def make_after_fork() -> Client:
            return _prepared(make()._following(membership))

        super().__init__(_prepared(client), make_after_fork)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all watches and connections, and stop renewing leases. `with` calls this on exit."""
        thread, client = self._reach()
        thread.clean_up(client.close())

    @cached_property
    def auth(self) -> SyncAuthCalls:
        """The calls that manage users, roles and permissions."""
        return SyncAuthCalls(self._own_target.auth, lambda: self._own_target.auth)

    @cached_property
    def tasks(self) -> SyncTaskCalls:
        """The low-level calls for tasks, queues, schedules and consumer groups. See also `kvstore.tasks`."""
        return SyncTaskCalls(self._own_target.tasks, lambda: self._own_target.tasks)

    get = with_shortcut(Client.get, _get)
    put = blocking(Client.put)
    delete = blocking(Client.delete)
    increment = blocking(Client.increment)
    ttl = blocking(Client.ttl)
    find_ttl = blocking(Client.find_ttl)
    expire = blocking(Client.expire)
    txn = blocking(Client.txn)
    compact = blocking(Client.compact)
    get_stream = iterating(Client.get_stream)
    watch = making(Client.watch, SyncWatch)

    history = iterating(Client.history)
    follow = iterating(Client.follow)
    state_at = finding(Client.state_at, SyncPastKeys)
    history_retention = blocking(Client.history_retention)
    set_history_retention = blocking(Client.set_history_retention)
    set_unread_retention = blocking(Client.set_unread_retention)
    history_digest = blocking(Client.history_digest)
    erase_history = blocking(Client.erase_history)
    erasures = blocking(Client.erasures)
    quotas = blocking(Client.quotas)
    set_prefix_quota = blocking(Client.set_prefix_quota)
    set_user_quota = blocking(Client.set_user_quota)
    set_topic_limits = blocking(Client.set_topic_limits)
    remove_prefix_quota = blocking(Client.remove_prefix_quota)
    remove_user_quota = blocking(Client.remove_user_quota)
    subscribe = making(Client.subscribe, SyncSubscription)
    consume = making(Client.consume, SyncConsumer)
    set_subscription = blocking(Client.set_subscription)
    dead_letters = iterating(Client.dead_letters)
    publish = blocking(Client.publish)
    topics = blocking(Client.topics)
    append = blocking(Client.append)
    diff = finding(Client.diff, SyncDifferences)

    lease_grant = blocking(Client.lease_grant)
    lease_revoke = blocking(Client.lease_revoke)
    lease_time_to_live = blocking(Client.lease_time_to_live)
    lease_keep_alive_once = blocking(Client.lease_keep_alive_once)
    lease_keep_alive = making(Client.lease_keep_alive, SyncKeepAlive)
    leases = blocking(Client.leases)
    session = making(Client.session, SyncSession)

    member_list = blocking(Client.member_list)
    refresh_endpoints = blocking(Client.refresh_endpoints)
    peers = blocking(Client.peers)
    set_voters = blocking(Client.set_voters)
    cluster_time = blocking(Client.cluster_time)
    correct_time = blocking(Client.correct_time)
    feature_level = blocking(Client.feature_level)
    check_feature_level = blocking(Client.check_feature_level)
    raise_feature_level = blocking(Client.raise_feature_level)
    member_invite = blocking(Client.member_invite)
    member_add = blocking(Client.member_add)
    member_remove = blocking(Client.member_remove)
    member_update = blocking(Client.member_update)
    member_promote = blocking(Client.member_promote)
    move_leader = blocking(Client.move_leader)
    status = blocking(Client.status)
    hash_kv = blocking(Client.hash_kv)
    snapshot = iterating(Client.snapshot)
    backup = iterating(Client.backup)
    alarms = blocking(Client.alarms)
    alarm_disarm = blocking(Client.alarm_disarm)
    defragment = blocking(Client.defragment)
    downgrade = blocking(Client.downgrade)

    # Former names
    history_budget = history_retention
    set_history_budget = set_history_retention
    parked = dead_letters
    sync = refresh_endpoints

    def lock(
        self, name: Bytes, ttl: int = LOCK_TTL, *, session: SyncSession | None = None, timeout: Duration | None = None
    ) -> SyncLock:
        """Return a distributed lock, which a `with` block acquires. The arguments are those of `Client.lock`."""
        return SyncLock(self._own_target.lock(name, ttl, session=_async_session(session), timeout=timeout))

    def election(self, name: Bytes, ttl: int = SESSION_TTL, *, session: SyncSession | None = None) -> SyncElection:
        """Return a leader election. The arguments are those of `Client.election`."""
        return SyncElection(self._own_target.election(name, ttl, session=_async_session(session)))


def _prepared(client: Client) -> Client:
    """Prepare a client for use behind a `SyncClient`."""
    # The background loop would otherwise keep the connections open for ever.
    client._pool.close_when_dropped(loop_thread().loop)
    if client._connect_again is not None:  # direct gets would bypass the channels of the program's `make_channel`
        client._direct_gets = DirectGets(client._pool)
    return client


def _async_session(session: SyncSession | None) -> Session | None:
    return None if session is None else session._target

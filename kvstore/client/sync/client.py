"""`SyncClient`, which runs the methods of a `Client` on a background event loop. Each kind has its wrapper:

    blocking                   a coroutine method
    iterating                  a method that returns an async iterator
    wrapping_result            a plain method whose result needs a blocking class too
    blocking_wrapping_result   a coroutine method whose result needs a blocking class too

The wrapped `Client` is the *target*. A forked process gets a new one when it first uses `_fork_safe_target`.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from time import monotonic
from typing import Any, Self, overload

from kvstore.client.auth import AuthCalls
from kvstore.client.background_loop import LoopThread, loop_thread
from kvstore.client.client import Client
from kvstore.client.durations import Duration
from kvstore.client.fixed_settings import FixedSettings
from kvstore.client.kv import DIAL_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from kvstore.client.recipes.lock import LOCK_TTL
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.sync.call_groups import SyncAuthCalls, SyncTaskCalls
from kvstore.client.sync.direct_gets import DirectGets
from kvstore.client.sync.history import SyncDifferences, SyncPastKeys
from kvstore.client.sync.leases import SyncElection, SyncKeepAlive, SyncLock, SyncSession
from kvstore.client.sync.streams import SyncConsumer, SyncSubscription, SyncView, SyncWatch
from kvstore.client.sync.wrappers import (
    Blocking,
    blocking,
    blocking_wrapping_result,
    iterating,
    with_shortcut,
    wrapping_result,
)
from kvstore.client.tasks import TaskCalls
from kvstore.client.types import Bytes, GetResult
from kvstore.common.client_urls import default_endpoints
from kvstore.rpc import ChannelTls


def _get_directly_if_possible(
    thread: LoopThread, client: Client, /, *args: Any, timeout: float | None = None, **options: Any
) -> GetResult:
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
        timeout = seconds - min(spent, seconds / 2)  # even after a long pause, the ordinary get needs time to succeed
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
            child_client = make()
            # The configured members may all have been replaced by now, so start with those that the parent knows.
            child_client._membership.copy_from(membership)
            _attach_to_background_loop(child_client)
            return child_client

        _attach_to_background_loop(client)
        super().__init__(client, make_after_fork)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all watches, views and connections, and stop renewing leases. `with` calls this on exit."""
        self._loop_thread.clean_up(self._fork_safe_target.close())

    @cached_property
    def auth(self) -> SyncAuthCalls:
        """The calls that manage users, roles and permissions."""

        def calls_of_this_process() -> AuthCalls:
            return self._fork_safe_target.auth

        return SyncAuthCalls(calls_of_this_process(), make=calls_of_this_process)  # a forked child calls `make`

    @cached_property
    def tasks(self) -> SyncTaskCalls:
        """The low-level calls for tasks, queues, schedules and consumer groups. See also `kvstore.tasks`."""

        def calls_of_this_process() -> TaskCalls:
            return self._fork_safe_target.tasks

        return SyncTaskCalls(calls_of_this_process(), make=calls_of_this_process)  # a forked child calls `make`

    get = with_shortcut(Client.get, _get_directly_if_possible)
    put = blocking(Client.put)
    delete = blocking(Client.delete)
    increment = blocking(Client.increment)
    ttl = blocking(Client.ttl)
    find_ttl = blocking(Client.find_ttl)
    sizes = iterating(Client.sizes)
    expire = blocking(Client.expire)
    txn = blocking(Client.txn)
    compact = blocking(Client.compact)
    get_stream = iterating(Client.get_stream)
    watch = wrapping_result(Client.watch, SyncWatch)

    history = iterating(Client.history)
    follow = iterating(Client.follow)
    state_at = blocking_wrapping_result(Client.state_at, SyncPastKeys)
    history_retention = blocking(Client.history_retention)
    set_history_retention = blocking(Client.set_history_retention)
    keep_history = blocking(Client.keep_history)
    stop_keeping_history = blocking(Client.stop_keeping_history)
    set_unread_retention = blocking(Client.set_unread_retention)
    history_digest = blocking(Client.history_digest)
    erase_history = blocking(Client.erase_history)
    erasures = blocking(Client.erasures)
    quotas = blocking(Client.quotas)
    set_prefix_quota = blocking(Client.set_prefix_quota)
    set_user_quota = blocking(Client.set_user_quota)
    cluster_limits = blocking(Client.cluster_limits)
    lower_cluster_limits = blocking(Client.lower_cluster_limits)
    set_topic_limits = blocking(Client.set_topic_limits)
    remove_prefix_quota = blocking(Client.remove_prefix_quota)
    remove_user_quota = blocking(Client.remove_user_quota)
    subscribe = wrapping_result(Client.subscribe, SyncSubscription)
    consume = wrapping_result(Client.consume, SyncConsumer)
    set_subscription = blocking(Client.set_subscription)
    dead_letters = iterating(Client.dead_letters)
    publish = blocking(Client.publish)
    topics = blocking(Client.topics)
    append = blocking(Client.append)
    read_stream = iterating(Client.read_stream)
    diff = blocking_wrapping_result(Client.diff, SyncDifferences)

    lease_grant = blocking(Client.lease_grant)
    lease_revoke = blocking(Client.lease_revoke)
    lease_time_to_live = blocking(Client.lease_time_to_live)
    lease_keep_alive_once = blocking(Client.lease_keep_alive_once)
    lease_keep_alive = wrapping_result(Client.lease_keep_alive, SyncKeepAlive)
    leases = blocking(Client.leases)
    session = wrapping_result(Client.session, SyncSession)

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

    @overload
    def view(self, prefix: Bytes) -> SyncView[Mapping[str, bytes]]: ...
    @overload
    def view[T](self, prefix: Bytes, model: type[T]) -> SyncView[T]: ...
    def view(self, prefix: Bytes, model: Any = None) -> SyncView[Any]:
        """Return a live view of a prefix, which a `with` block opens. The arguments are those of `Client.view`."""
        return SyncView(self._fork_safe_target.view(prefix, model))

    def lock(
        self, name: Bytes, ttl: int = LOCK_TTL, *, session: SyncSession | None = None, timeout: Duration | None = None
    ) -> SyncLock:
        """Return a distributed lock, which a `with` block acquires. The arguments are those of `Client.lock`."""
        return SyncLock(self._fork_safe_target.lock(name, ttl, session=_async_session(session), timeout=timeout))

    def election(self, name: Bytes, ttl: int = SESSION_TTL, *, session: SyncSession | None = None) -> SyncElection:
        """Return a leader election. The arguments are those of `Client.election`."""
        return SyncElection(self._fork_safe_target.election(name, ttl, session=_async_session(session)))


def _attach_to_background_loop(client: Client) -> None:
    # The background loop would otherwise keep the connections open for ever.
    client._pool.connections.close_when_dropped(client._pool, loop_thread().loop)

    # Direct gets open a connection of their own, which would bypass a program's `make_channel`.
    has_default_channels = client._connect_again is not None
    if has_default_channels:
        client._direct_gets = DirectGets(client._pool)


def _async_session(session: SyncSession | None) -> Session | None:
    return None if session is None else session._target

"""Applies the quotas of users on this member: it tells the RPC server their rates, and counts watches and streams.

A quota applies to a *client*: a user, or a single connection if the caller has no user. IP addresses would not tell
such callers apart, since many share one behind a proxy. A `Sender` is the call or stream from which the client is read.

A `Client` is the key under which watches and streams are counted. Rate limits, slots and error messages use the
client's *name* instead, such as `user "ann"`.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final, final

import structlog

from kvstore.common.rpcs import Trait, with_trait
from kvstore.errors import KvError, quota_exceeded
from kvstore.pb.quota_pb2 import UserQuota
from kvstore.rpc.server.rate_limits import Limit, RateLimiter, Sender
from kvstore.rpc.server.rules import Rules
from kvstore.store.access import Auth
from kvstore.store.access.open_streams import Client, OpenWatches, StreamSlots
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.quota_commands import EVERYONE

log = structlog.get_logger(__name__)

UNLIMITED_METHODS: Final = with_trait(Trait.UNLIMITED)
# A client's limit on stream messages per second is its request rate, plus this number, plus RENEWALS_PER_SECOND for
# each lease.
MESSAGES_PER_SECOND: Final = 1000
RENEWALS_PER_SECOND: Final = 2
LOG_SECONDS: Final = 60.0
# Streams that do not count towards the watch quota. Every other stream counts as one watch.
UNCOUNTED_STREAMS: Final = with_trait(Trait.UNCOUNTED)


@final
class UserQuotas:
    """Decides whether a client may make another call, or open another watch or stream."""

    def __init__(self, store: MvccStore, auth: Auth, leases: Callable[[], int], now: Callable[[], float]) -> None:
        """`leases` returns the number of leases, and `now` monotonic seconds."""
        self._table = store.quotas
        self._auth = auth
        self._count_leases = leases
        self._now = now
        self._log_at = 0.0
        self.rate_limited: Counter[str] = Counter()  # refused calls by user; "" for callers without one
        self._watches = OpenWatches()
        self._streams: Counter[Client] = Counter()  # the number of other open streams
        self._slots = StreamSlots()  # fixed limits on the streams of each method, which apply even without a quota

    def guard(self, rules: Rules) -> None:
        """Enforce stream limits on an RPC server, and attach a rate limiter while any user has a rate limit."""
        rules.open_stream = self._open_stream
        limiter = RateLimiter(self, self._now)

        def refresh() -> None:
            has_rates = any(quota.max_requests_per_second for quota in self._table.users.values())
            rules.limiter = limiter if has_rates else None

        self._table.on_change.append(refresh)
        refresh()

    def quota_of(self, user: str) -> UserQuota | None:
        """Return the quota that applies to a user, or to a caller without one if `user` is ""."""
        users = self._table.users
        if user in users:
            return users[user]
        return None if self._auth.table.is_root(user) else users.get(EVERYONE)

    # The interface that the RateLimiter calls: the limit of calls, the limit of messages, and a report of each refusal

    def of_calls(self, method: str, sender: Sender) -> Limit | None:
        """Return the limit on the rate of the client's calls, if it has one."""
        return None if method in UNLIMITED_METHODS else self._request_limit(sender)

    def of_messages(self, sender: Sender) -> Limit | None:
        """Return the limit on the rate of the messages in the client's streams, if it has one."""
        limit = self._request_limit(sender)
        if limit is None:
            return None
        return Limit(limit.client, limit.per_second + MESSAGES_PER_SECOND + RENEWALS_PER_SECOND * self._count_leases())

    def _request_limit(self, sender: Sender) -> Limit | None:
        user = user_of(self._auth, sender)
        quota = self.quota_of(user)
        if quota is None or not quota.max_requests_per_second:
            return None
        return Limit(_client_name(user, sender), quota.max_requests_per_second)

    def refused(self, sender: Sender) -> None:
        """Count and log a call that has exceeded its rate."""
        user = user_of(self._auth, sender)
        self.rate_limited[user] += 1
        if self._now() >= self._log_at:
            self._log_at = self._now() + LOG_SECONDS
            log.warning("a client exceeds its request rate", user=user, peer=sender.peer)

    # Watches and streams

    def _open_stream(self, method: str, sender: Sender) -> AbstractContextManager[None]:
        return nullcontext() if method in UNCOUNTED_STREAMS else self._count_stream(method, sender)

    @contextmanager
    def _count_stream(self, method: str, sender: Sender) -> Iterator[None]:
        user = user_of(self._auth, sender)
        client = Client.of(user, sender)
        self._check_room(client, sender)
        with self._slots.take(method, _client_name(user, sender)):
            self._streams[client] += 1
            try:
                yield
            finally:
                self._streams[client] -= 1
                if not self._streams[client]:
                    del self._streams[client]

    def _check_room(self, client: Client, sender: Sender) -> None:
        """Raise KvError if the client may not open another watch or stream. A `max_watches` of 0 means no limit."""
        if not self._table.users:
            return
        quota = self.quota_of(client.user)
        if quota is None or quota.max_watches <= 0:
            return
        if self._open_count(client) >= quota.max_watches:
            raise quota_exceeded(
                f"{_client_name(client.user, sender)} may have {quota.max_watches} open watches and streams"
            )

    def _open_count(self, client: Client) -> int:
        return self._streams[client] + self._watches.count(client)

    def admit_watch(self, user: str, sender: Sender, watches: Sized) -> None:
        """Check the watch quota before a stream adds a watch, and start counting its `watches`. Raises KvError.

        `watches` is the stream's own collection. It identifies the stream, and its length is read at each count.
        """
        client = self._watches.client_of(watches)
        if client is None or client.user != user:  # the user changes when authentication is switched on or off
            client = Client.of(user, sender)
            self._watches.register(client, watches)
        self._check_room(client, sender)

    def forget_watches(self, watches: Sized) -> None:
        """Stop counting the watches of a stream that has closed."""
        self._watches.unregister(watches)

    # Usage

    def usage(self) -> list[UserQuota]:
        """Return all quotas by name, with their usage on this member."""
        reports = {name: UserQuota() for name in sorted(self._table.users)}
        for name, report in reports.items():
            report.CopyFrom(self._table.users[name])

        for client in {*self._watches.clients(), *self._streams}:
            quota = self.quota_of(client.user)
            if quota is not None:
                report = reports[quota.user]
                # The default quota applies to many clients separately, so report the one that is closest to the limit.
                report.watches = max(report.watches, self._open_count(client))

        for user, count in self.rate_limited.items():
            quota = self.quota_of(user)
            if quota is not None:
                reports[quota.user].rate_limited += count
        return list(reports.values())


def client_of(auth: Auth, sender: Sender) -> str:
    """Return the name of the caller's client, for services that limit their own calls by client."""
    return _client_name(user_of(auth, sender), sender)


def user_of(auth: Auth, sender: Sender) -> str:
    """Return the caller's user, or "" if it has none or its credentials are invalid."""
    try:
        return auth.identify(sender).user
    except KvError:
        return ""


def _client_name(user: str, sender: Sender) -> str:
    return f'user "{user}"' if user else f"the connection from {sender.peer}"

"""Applies the quotas of users on this member: it tells the RPC server their rates, and counts their watches.

A caller without a user has the default quota, for each connection by itself. Addresses would not tell clients apart,
since many share one behind a proxy or on one machine.
"""

from collections import Counter
from collections.abc import Callable, Sized
from typing import Final, final

import structlog

from kvstore.errors import KvError, quota_exceeded
from kvstore.mvcc.store import MvccStore
from kvstore.pb.quota_pb2 import UserQuota
from kvstore.rpc.server.gate import Rules
from kvstore.rpc.server.rate_limits import Limit, RateLimiter, Sender
from kvstore.server.auth import Auth
from kvstore.state.quota_commands import EVERYONE

log = structlog.get_logger(__name__)

# An operator must be able to lift a limit, and a probe must not report a healthy member as down.
UNLIMITED_METHODS: Final = frozenset(
    ("/kvstore.v1.Quotas/Set", "/kvstore.v1.Quotas/Remove", "/grpc.health.v1.Health/Check")
)
# Besides its rate, a client may send so many messages on streams each second, and so many more for each lease.
MESSAGES_PER_SECOND: Final = 1000
RENEWALS_PER_SECOND: Final = 2
LOG_SECONDS: Final = 60.0


@final
class UserQuotas:
    def __init__(self, store: MvccStore, auth: Auth, leases: Callable[[], int], now: Callable[[], float]) -> None:
        """`leases` returns the number of leases, and `now` monotonic seconds."""
        self._table = store.quotas
        self._auth = auth
        self._leases = leases
        self._now = now
        self._log_at = 0.0
        self.rate_limited: Counter[str] = Counter()  # refused calls by user; "" for callers without one
        # By user and connection, of which one is "": the watches of each stream, by the stream's id.
        self._watches: dict[tuple[str, str], dict[int, Sized]] = {}
        self._owners: dict[int, tuple[str, str]] = {}

    def guard(self, rules: Rules) -> None:
        """Give an RPC server a rate limiter for as long as any user has a rate."""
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

    def _user(self, sender: Sender) -> str:
        try:
            return self._auth.identify(sender).user
        except KvError:
            return ""

    # The policy of the rate limiter

    def of_calls(self, method: str, sender: Sender) -> Limit | None:
        return None if method in UNLIMITED_METHODS else self._rate(sender)

    def of_messages(self, sender: Sender) -> Limit | None:
        limit = self._rate(sender)
        if limit is None:
            return None
        return Limit(limit.client, limit.per_second + MESSAGES_PER_SECOND + RENEWALS_PER_SECOND * self._leases())

    def _rate(self, sender: Sender) -> Limit | None:
        user = self._user(sender)
        quota = self.quota_of(user)
        if quota is None or not quota.max_requests_per_second:
            return None
        return Limit(_client(user, sender), quota.max_requests_per_second)

    def refused(self, sender: Sender) -> None:
        user = self._user(sender)
        self.rate_limited[user] += 1
        if self._now() >= self._log_at:
            self._log_at = self._now() + LOG_SECONDS
            log.warning("a client exceeds its request rate", user=user, peer=sender.peer)

    # Watches

    def admit_watch(self, user: str, sender: Sender, watches: Sized) -> None:
        """Check that a stream may add one to its `watches`, which count from now on. Raises KvError."""
        known = self._owners.get(id(watches))
        owner = known if known is not None and known[0] == user else (user, "" if user else sender.peer)
        if owner is not known:  # it is the stream's first watch, or authentication was switched on or off
            self.forget_watches(watches)
            self._owners[id(watches)] = owner
            self._watches.setdefault(owner, {})[id(watches)] = watches
        quota = self.quota_of(user) if self._table.users else None
        if quota is not None and 0 < quota.max_watches <= sum(map(len, self._watches[owner].values())):
            raise quota_exceeded(f"{_client(user, sender)} may have {quota.max_watches} open watches")

    def forget_watches(self, watches: Sized) -> None:
        owner = self._owners.pop(id(watches), None)
        if owner is not None:
            del self._watches[owner][id(watches)]
            if not self._watches[owner]:
                del self._watches[owner]

    # Usage

    def usage(self) -> list[UserQuota]:
        """Return all quotas by name, with their usage on this member."""
        found = {name: UserQuota() for name in sorted(self._table.users)}
        for name, quota in found.items():
            quota.CopyFrom(self._table.users[name])
        for (user, _), streams in self._watches.items():
            if (applied := self.quota_of(user)) is not None:
                quota = found[applied.user]
                quota.watches = max(quota.watches, sum(map(len, streams.values())))
        for user, count in self.rate_limited.items():
            if (applied := self.quota_of(user)) is not None:
                found[applied.user].rate_limited += count
        return list(found.values())


def _client(user: str, sender: Sender) -> str:
    return f'user "{user}"' if user else f"the connection from {sender.peer}"

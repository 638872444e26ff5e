"""Applies the quotas of users on this member: it tells the RPC server their rates, and counts watches and streams.

For callers without a user, the default quota applies to each connection separately. IP addresses would not tell such
clients apart, since many share one behind a proxy or on one machine.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final, NamedTuple, final

import structlog

from kvstore.common.slots import Slots
from kvstore.errors import KvError, quota_exceeded
from kvstore.mvcc.store import MvccStore
from kvstore.pb.quota_pb2 import UserQuota
from kvstore.rpc.server.gate import Rules
from kvstore.rpc.server.rate_limits import Limit, RateLimiter, Sender
from kvstore.server.auth import Auth
from kvstore.state.quota_commands import EVERYONE

log = structlog.get_logger(__name__)

# Methods without a rate limit, so that an operator can always lift a limit and health probes are never refused.
UNLIMITED_METHODS: Final = frozenset(
    (
        "/kvstore.v1.Quotas/Set",
        "/kvstore.v1.Quotas/Remove",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/List",
        "/grpc.health.v1.Health/Watch",
    )
)
# A client's limit on stream messages per second is its request rate, plus this number, plus RENEWALS_PER_SECOND for
# each lease.
MESSAGES_PER_SECOND: Final = 1000
RENEWALS_PER_SECOND: Final = 2
LOG_SECONDS: Final = 60.0
# Streams that do not count towards the watch quota. Every other stream counts as one watch.
UNCOUNTED_STREAMS: Final = frozenset(
    (
        "/etcdserverpb.Watch/Watch",  # its watches are counted instead
        "/v3electionpb.Election/Observe",  # its watch is counted instead
        "/etcdserverpb.Lease/LeaseKeepAlive",  # a refusal would cost the client its leases and locks
        "/grpc.health.v1.Health/Watch",
    )
)
# Maximum number of open streams per method, as (per client, total). These limits apply even without a quota.
SLOTS: Final = (1_000, 2_000)
SLOTS_BY_METHOD: Final = {
    "/kvstore.v1.History/Diff": (16, 32),  # each may take 5 MB of memory
    # Work streams have no limit here, because callers without a login could exhaust it and lock workers out. The
    # applier limits the number of workers instead.
    "/kvstore.v1.Tasks/Work": None,
}


class Owner(NamedTuple):
    """The client whose quota a watch or a stream counts against."""

    user: str
    connection: str  # the connection's address if there is no user, and otherwise ""


@final
class UserQuotas:
    def __init__(self, store: MvccStore, auth: Auth, leases: Callable[[], int], now: Callable[[], float]) -> None:
        """`leases` returns the number of leases, and `now` monotonic seconds."""
        self._table = store.quotas
        self._auth = auth
        self._count_leases = leases
        self._now = now
        self._log_at = 0.0
        self.rate_limited: Counter[str] = Counter()  # refused calls by user; "" for callers without one
        # A watch stream is represented by its live collection of watches, and identified by `id()` of that collection.
        self._watches: dict[Owner, dict[int, Sized]] = {}
        self._owners: dict[int, Owner] = {}  # by the same id
        self._streams: Counter[Owner] = Counter()  # the number of other open streams
        self._slots: dict[str, Slots] = {}  # by method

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

    # The policy of the rate limiter

    def of_calls(self, method: str, sender: Sender) -> Limit | None:
        return None if method in UNLIMITED_METHODS else self._rate(sender)

    def of_messages(self, sender: Sender) -> Limit | None:
        limit = self._rate(sender)
        if limit is None:
            return None
        return Limit(limit.client, limit.per_second + MESSAGES_PER_SECOND + RENEWALS_PER_SECOND * self._count_leases())

    def _rate(self, sender: Sender) -> Limit | None:
        user = _user_of(self._auth, sender)
        quota = self.quota_of(user)
        if quota is None or not quota.max_requests_per_second:
            return None
        return Limit(_client_name(user, sender), quota.max_requests_per_second)

    def refused(self, sender: Sender) -> None:
        user = _user_of(self._auth, sender)
        self.rate_limited[user] += 1
        if self._now() >= self._log_at:
            self._log_at = self._now() + LOG_SECONDS
            log.warning("a client exceeds its request rate", user=user, peer=sender.peer)

    # Watches and streams

    def _open_stream(self, method: str, sender: Sender) -> AbstractContextManager[None]:
        return nullcontext() if method in UNCOUNTED_STREAMS else self._counted(method, sender)

    @contextmanager
    def _counted(self, method: str, sender: Sender) -> Iterator[None]:
        user = _user_of(self._auth, sender)
        owner = _owner_of(user, sender)
        self._check_room(owner, sender)
        with self._slot(method, _client_name(user, sender)):
            self._streams[owner] += 1
            try:
                yield
            finally:
                self._streams[owner] -= 1
                if not self._streams[owner]:
                    del self._streams[owner]

    def _slot(self, method: str, client: str) -> AbstractContextManager[object]:
        """Return a context that occupies one of the method's stream slots, if their number is limited."""
        limits = SLOTS_BY_METHOD.get(method, SLOTS)
        if limits is None:
            return nullcontext()
        if method not in self._slots:
            self._slots[method] = Slots(*limits)
        return self._slots[method].take(client)

    def _check_room(self, owner: Owner, sender: Sender) -> None:
        """Raise KvError if the owner may not open another watch or stream. A `max_watches` of 0 means no limit."""
        if not self._table.users:
            return
        quota = self.quota_of(owner.user)
        if quota is None or quota.max_watches <= 0:
            return
        if self._open_count(owner) >= quota.max_watches:
            raise quota_exceeded(
                f"{_client_name(owner.user, sender)} may have {quota.max_watches} open watches and streams"
            )

    def _open_count(self, owner: Owner) -> int:
        watch_streams = self._watches.get(owner, {}).values()
        return self._streams[owner] + sum(map(len, watch_streams))

    def admit_watch(self, user: str, sender: Sender, watches: Sized) -> None:
        """Check the watch quota before a stream adds a watch, and start counting its `watches`. Raises KvError."""
        owner = self._owners.get(id(watches))
        if owner is None or owner.user != user:  # the user changes when authentication is switched on or off
            owner = _owner_of(user, sender)
            self.forget_watches(watches)
            self._owners[id(watches)] = owner
            self._watches.setdefault(owner, {})[id(watches)] = watches
        self._check_room(owner, sender)

    def forget_watches(self, watches: Sized) -> None:
        owner = self._owners.pop(id(watches), None)
        if owner is not None:
            del self._watches[owner][id(watches)]
            if not self._watches[owner]:
                del self._watches[owner]

    # Usage

    def usage(self) -> list[UserQuota]:
        """Return all quotas by name, with their usage on this member."""
        reports = {name: UserQuota() for name in sorted(self._table.users)}
        for name, report in reports.items():
            report.CopyFrom(self._table.users[name])

        for owner in {*self._watches, *self._streams}:
            quota = self.quota_of(owner.user)
            if quota is not None:
                report = reports[quota.user]
                # The default quota applies to many owners separately, so report the one that is closest to the limit.
                report.watches = max(report.watches, self._open_count(owner))

        for user, count in self.rate_limited.items():
            quota = self.quota_of(user)
            if quota is not None:
                reports[quota.user].rate_limited += count
        return list(reports.values())


def client_of(auth: Auth, sender: Sender) -> str:
    """Return the name under which `Slots` counts a caller's streams: its user, or else its connection."""
    return _client_name(_user_of(auth, sender), sender)


def _user_of(auth: Auth, sender: Sender) -> str:
    """Return the caller's user, or "" if it has none or its credentials are invalid."""
    try:
        return auth.identify(sender).user
    except KvError:
        return ""


def _owner_of(user: str, sender: Sender) -> Owner:
    return Owner(user, connection="" if user else sender.peer)


def _client_name(user: str, sender: Sender) -> str:
    return f'user "{user}"' if user else f"the connection from {sender.peer}"

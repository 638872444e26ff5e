"""Quotas for prefixes and users, and the limits of topics. etcd does not have these calls.

await client.set_prefix_quota("teams/a/", max_bytes=10**9, max_keys=100_000)
await client.set_user_quota("alice", max_requests_per_second=500, max_watches=100)
for quota in (await client.quotas()).prefixes:
    print(quota.prefix, quota.used_bytes)
"""

from dataclasses import dataclass
from typing import SupportsIndex, final

from kvstore.client.calls import Calls
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.types import Bytes, to_bytes
from kvstore.pb import quota_pb2 as pb


@final
@dataclass(frozen=True, slots=True)
class PrefixQuota:
    """The limits and the usage of the keys that begin with a prefix. A limit of 0 means no limit."""

    prefix: bytes
    max_bytes: int  # the limit on the size of the live keys and their values
    max_keys: int
    used_bytes: int
    used_keys: int
    counting: bool  # True while existing keys are still being counted, in which case the usage is understated
    backlog_bytes: int = 0  # unfinished tasks and dead letters, or unread messages; `max_bytes` caps this too
    max_finished_bytes: int = 0
    finished_bytes: int = 0  # the size of the completed and cancelled tasks

    @classmethod
    def of(cls, message: pb.PrefixQuota) -> PrefixQuota:
        return cls(
            prefix=message.prefix,
            max_bytes=message.max_bytes,
            max_keys=message.max_keys,
            used_bytes=message.used_bytes,
            used_keys=message.used_keys,
            counting=message.HasField("uncounted"),
            backlog_bytes=message.backlog_bytes,
            max_finished_bytes=message.max_finished_bytes,
            finished_bytes=message.finished_bytes,
        )


@final
@dataclass(frozen=True, slots=True)
class UserQuota:
    """The limits that each member applies to a user. A limit of 0 means no limit."""

    user: str  # "*" for the default quota
    max_requests_per_second: int
    max_watches: int
    watches: int  # open watches on the responding member; for "*", the highest count of any one client
    rate_limited: int  # the requests that this member has refused since it started

    @classmethod
    def of(cls, message: pb.UserQuota) -> UserQuota:
        return cls(
            user=message.user,
            max_requests_per_second=message.max_requests_per_second,
            max_watches=message.max_watches,
            watches=message.watches,
            rate_limited=message.rate_limited,
        )


@final
@dataclass(frozen=True, slots=True)
class TopicLimits:
    """A topic's retention limits. The oldest messages are dropped when one is exceeded. 0 means no limit."""

    topic: str
    max_age: float  # in seconds
    max_bytes: int
    max_messages: int
    keep_keys: bool = False  # whether the cluster never deletes the topic's keys

    @classmethod
    def of(cls, message: pb.TopicLimits) -> TopicLimits:
        return cls(message.topic, message.max_age_ms / 1000, message.max_bytes, message.max_messages, message.keep_keys)


@final
@dataclass(frozen=True, slots=True)
class ClusterLimits:
    """The limits by which the cluster deletes data. Each is the most generous setting that any voter has had."""

    quota_bytes: int  # also the default size of the history
    reclaims: bool  # whether results and topic keys are deleted near that quota
    backup_log_retention: float  # in seconds; 0 if no member has shipped the log

    @classmethod
    def of(cls, message: pb.ClusterLimits) -> ClusterLimits:
        return cls(message.quota_bytes, message.reclaims, message.backup_log_retention_ms / 1000)


@final
@dataclass(frozen=True, slots=True)
class Quotas:
    """The result of `Client.quotas`."""

    prefixes: tuple[PrefixQuota, ...]
    users: tuple[UserQuota, ...]
    topics: tuple[TopicLimits, ...] = ()


class QuotaCalls:
    """The part of `Client` for quotas and the limits of topics."""

    _calls: Calls

    async def quotas(self, *, timeout: float | None = None) -> Quotas:
        """Return the quotas with their usage. Not in etcd.

        A non-root user sees only their own quota, and the quotas of prefixes that they may read or write in full.
        """
        response = await self._calls.read(lambda e: e.quotas.List, pb.ListQuotasRequest(), timeout)
        return Quotas(
            tuple(map(PrefixQuota.of, response.prefixes)),
            tuple(map(UserQuota.of, response.users)),
            tuple(map(TopicLimits.of, response.topics)),
        )

    async def cluster_limits(self, *, timeout: float | None = None) -> ClusterLimits | None:
        """Return the limits by which the cluster deletes data, or None if it has not agreed on any. Not in etcd."""
        response = await self._calls.read(lambda e: e.quotas.List, pb.ListQuotasRequest(), timeout)
        return ClusterLimits.of(response.cluster) if response.HasField("cluster") else None

    async def lower_cluster_limits(self, *, timeout: float | None = None) -> ClusterLimits:
        """Lower the cluster's limits to its voters' settings, and return them. Requires kvstore, and the root role.

        All voters must respond, and the most generous setting counts. The data beyond the new limits is deleted.
        """
        request = pb.SetQuotaRequest(lower_cluster_limits=True)
        response = await self._calls.repeat(lambda e: e.quotas.Set, request, timeout)
        return ClusterLimits.of(response.cluster)

    async def set_prefix_quota(
        self,
        prefix: Bytes,
        *,
        max_bytes: int | None = None,
        max_keys: int | None = None,
        max_finished_bytes: int | None = None,
        timeout: float | None = None,
    ) -> PrefixQuota:
        """Limit what the keys under a prefix may hold, and return the quota. Requires kvstore, and the root role.

        max_bytes: the limit for the live keys and their values. None keeps the current limit, and 0 means no limit.
        max_keys: the same for the number of keys.
        max_finished_bytes: the same for the completed and cancelled tasks under a prefix of queues. Beyond this limit,
            the oldest results are pruned. New tasks are refused only if that cannot make room.

        A write that would exceed a limit raises `QuotaExceeded`. A quota without limits only measures the usage.
        """
        _check_limits(bits=64, max_bytes=max_bytes, max_keys=max_keys, max_finished_bytes=max_finished_bytes)
        quota = pb.PrefixQuota(
            prefix=to_bytes(prefix), max_bytes=max_bytes, max_keys=max_keys, max_finished_bytes=max_finished_bytes
        )
        response = await self._calls.repeat(lambda e: e.quotas.Set, pb.SetQuotaRequest(prefix=quota), timeout)
        return PrefixQuota.of(response.prefix)

    async def set_user_quota(
        self,
        user: str,
        *,
        max_requests_per_second: int | None = None,
        max_watches: int | None = None,
        timeout: float | None = None,
    ) -> UserQuota:
        """Limit a user's load on each member, and return the limits. Requires kvstore, and the root role.

        user: an existing user, or "*" for each other user except root, and for each connection without a user.
        max_requests_per_second: further requests get `RateLimited`. None keeps the current limit, and 0 means no limit.
        max_watches: the same for open watches and other streams, such as those of workers. Further ones are refused.

        A user's quota replaces the default entirely, so a limit that its first quota leaves out no longer applies.
        """
        _check_limits(bits=32, max_requests_per_second=max_requests_per_second, max_watches=max_watches)
        quota = pb.UserQuota(user=user, max_requests_per_second=max_requests_per_second, max_watches=max_watches)
        response = await self._calls.repeat(lambda e: e.quotas.Set, pb.SetQuotaRequest(user=quota), timeout)
        return UserQuota.of(response.user)

    async def set_topic_limits(
        self,
        topic: str,
        *,
        max_age: Duration | None = None,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        keep_keys: bool | None = None,
        timeout: float | None = None,
    ) -> TopicLimits:
        """Limit what a topic keeps, and return its limits. Requires kvstore, and the root role.

        topic: the name of the topic, which need not have messages yet.
        max_age: seconds or a `timedelta`. None keeps the current limit, and 0 means no limit.
        max_bytes, max_messages: the same for the size and the number of the messages.
        keep_keys: if true, not even a nearly full store deletes the topic's keys, so `expected` stays exact. Such a
            topic cannot have limits. None keeps the current policy.

        Beyond a limit, the oldest messages are dropped. A subscription that has not read them gets a gap.

        `quotas().topics` and `kvctl topic limit` list the limits. A topic with `keep_keys` counts towards the number of
        topics that may have limits. Over HTTP, send `{"topic": {"topic": "clicks", "max_age_ms": 3600000}}` to
        /v3/quotas/set.

        - The leader checks the limits every second, or less often if that takes long. It keeps the message that reaches
        a limit, the others of its transaction, and up to 0.1 % more. The size is that of the full keys and the values.

        - A consumer can finish the messages that it already holds. An ordered subscriber that held all the dropped ones
        gets no gap. The list of subscriptions shows one only until it has completed them.

        - Readers of that one topic no longer see the dropped messages. Until the next compaction, `get` at a revision,
        watches and readers of more keys still see them. Afterwards, a wider query, `follow` or subscription that starts
        before them leaves them out and warns, and a watch fails.

        - The last dropped message of each key is freed later, and `state_at` still returns it. So lowering the limit of
        a topic whose keys do not repeat frees its space only after new messages fill it.

        - If the history is shorter than `max_age`, a new leader counts the age of older keys from the start of the
        history or of its term, so it may delete them late.
        """
        if not isinstance(topic, str):
            raise InvalidOption(f"topic must be a str, not {type(topic).__name__}")
        _check_limits(bits=64, max_bytes=max_bytes, max_messages=max_messages)
        age = None if max_age is None else duration_ms("max_age", max_age)
        limits = pb.TopicLimits(
            topic=topic, max_age_ms=age, max_bytes=max_bytes, max_messages=max_messages, keep_keys=keep_keys
        )
        response = await self._calls.repeat(lambda e: e.quotas.Set, pb.SetQuotaRequest(topic=limits), timeout)
        return TopicLimits.of(response.topic)

    async def remove_prefix_quota(self, prefix: Bytes, *, timeout: float | None = None) -> bool:
        """Remove the quota of a prefix, and return whether it had one. Requires kvstore, and the root role."""
        request = pb.RemoveQuotaRequest(prefix=to_bytes(prefix))
        return (await self._calls.mutate(lambda e: e.quotas.Remove, request, timeout)).removed

    async def remove_user_quota(self, user: str, *, timeout: float | None = None) -> bool:
        """Remove the quota of a user, and return whether it had one. Requires kvstore, and the root role."""
        request = pb.RemoveQuotaRequest(user=user)
        return (await self._calls.mutate(lambda e: e.quotas.Remove, request, timeout)).removed


def _check_limits(bits: int, **limits: object) -> None:
    for name, limit in limits.items():
        if limit is None:
            continue
        if isinstance(limit, bool) or not isinstance(limit, SupportsIndex):
            raise TypeError(f"{name} must be an integer, not {limit!r}")
        if not 0 <= int(limit) < 1 << bits:
            raise ValueError(f"{name} must be between 0 and {(1 << bits) - 1}, not {limit}")

"""Metrics of the quotas of the store, of prefixes and of users."""

from collections.abc import Iterable

from kvstore.operations.gateway.metrics.families import Metric, counter, counters, gauge, gauges
from kvstore.queues.space.reserve import Reserve
from kvstore.queues.state.tasks.admission.quotas import kept_bytes
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.replica import Replica
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc.quotas import QuotaTable
from kvstore.store.state.quota_commands import EVERYONE


def space_metrics(replica: Replica, tasks: Tasks, quota: Quota, reserve: Reserve) -> Iterable[Metric]:
    yield gauge(
        "kvstore_auto_compaction_at_quota",
        "1 if this member compacts when its store is nearly full, and lets the cluster reclaim space.",
        quota.reclaims,
    )
    yield counter(
        "kvstore_reserve_refusals_total",
        "Requests for queues and topics that this member has refused for lack of space.",
        reserve.refusals,
    )
    yield from _prefix_quota_metrics(replica.store.quotas, tasks.ledger)


def _prefix_quota_metrics(table: QuotaTable, ledger: Ledger) -> Iterable[Metric]:
    used: dict[tuple[str, str], float] = {}
    limits: dict[tuple[str, str], float] = {}
    for prefix, quota in table.prefixes.items():
        name = _label(prefix)
        used[name, "bytes"] = quota.used_bytes
        limits[name, "bytes"] = quota.max_bytes
        used[name, "keys"] = quota.used_keys
        limits[name, "keys"] = quota.max_keys
        if quota.backlog_bytes:
            used[name, "backlog"] = quota.backlog_bytes
            limits[name, "backlog"] = quota.max_bytes
        if quota.max_finished_bytes:
            used[name, "kept_tasks"] = max(kept_bytes(ledger, quota), 0)
            limits[name, "kept_tasks"] = quota.max_finished_bytes

    labels = ("prefix", "resource")
    yield gauges(
        "kvstore_prefix_quota_used",
        "Bytes, keys, backlog bytes, or bytes of the finished tasks that cannot be pruned, of a prefix with a quota.",
        labels,
        used,
    )
    yield gauges("kvstore_prefix_quota_limit", "The limit of kvstore_prefix_quota_used.", labels, _nonzero(limits))
    yield counters(
        "kvstore_prefix_quota_refusals_total",
        "Writes refused by the prefix's quota. Every member counts those of the whole cluster.",
        ("prefix",),
        {(_label(prefix),): count for prefix, count in table.refusals.items()},
    )


def user_quota_metrics(quotas: UserQuotas) -> Iterable[Metric]:
    usage = quotas.usage()
    limits: dict[tuple[str, str], float] = {}
    for quota in usage:
        limits[quota.user, "requests_per_second"] = quota.max_requests_per_second
        limits[quota.user, "watches"] = quota.max_watches
    yield gauges(
        "kvstore_user_quota_limit",
        "Requests a second or open watches and streams that the user may have on each member.",
        ("user", "resource"),
        _nonzero(limits),
    )
    yield gauges(
        "kvstore_user_watches",
        "Open watches and streams of a user that has a quota. For the default quota, the most that one client has.",
        ("user",),
        {(quota.user,): quota.watches for quota in usage},
    )

    refusals = dict(quotas.rate_limited)
    for quota in usage:
        user = "" if quota.user == EVERYONE else quota.user
        refusals.setdefault(user, 0)  # a series must start at 0, or Prometheus's rate() misses the first refusals
    yield counters(
        "kvstore_rate_limited_requests_total",
        "Requests refused because of the user's rate. The label is empty for callers without a user.",
        ("user",),
        {(user,): count for user, count in refusals.items()},
    )


def _nonzero(limits: dict[tuple[str, str], float]) -> dict[tuple[str, str], float]:
    """Omit the limits that are 0 (unlimited), because alerts divide by these values."""
    return {labels: limit for labels, limit in limits.items() if limit}


def _label(prefix: bytes) -> str:
    """Return a prefix as a label value. Backslashes are doubled, so that no two prefixes have the same label."""
    return prefix.replace(b"\\", b"\\\\").decode(errors="backslashreplace")

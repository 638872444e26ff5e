"""The store is divided fairly among *tenants*: a team's queues together, or any other queue alone.

A queue counts as the key kvstore/tasks/NAME. A team's queues are those under the prefix of one quota, or under
the two prefixes that share a backlog.
"""

from kvstore.common.reserved import QUEUE_KEYS, TOPIC_KEYS, permission_key
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.queues.state.tasks.admission.quotas import sharing_prefixes
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.quotas import QuotaTable
from kvstore.store.state.mvcc.store import MvccStore


def queue_quotas(table: QuotaTable, queue: str) -> list[PrefixQuota]:
    """Return the quotas under kvstore/tasks/ that cover a queue, the widest first."""
    key = permission_key(queue)
    prefixes = [key[:length] for length in table.lengths if length <= len(key)]
    queue_prefixes = [prefix for prefix in prefixes if prefix.startswith(QUEUE_KEYS)]
    return [table.prefixes[prefix] for prefix in queue_prefixes if prefix in table.prefixes]


def team_quota(table: QuotaTable, queue: str) -> PrefixQuota | None:
    """Return the widest quota that covers the queue, but not all queues."""
    for quota in queue_quotas(table, queue):
        if quota.prefix != QUEUE_KEYS:
            return quota
    return None


def _team_prefixes(store: MvccStore, queue: str) -> list[bytes]:
    quota = team_quota(store.quotas, queue)
    return [] if quota is None else sharing_prefixes(quota.prefix, store.quotas.prefixes, store.feature_level)


def own_limits(store: MvccStore, queue: str) -> int:
    """Return the bytes that the limits of the queue's tenant allow, or 0 if it has none."""
    quotas = [store.quotas.prefixes[prefix] for prefix in _team_prefixes(store, queue)]
    return max([quota.max_bytes for quota in quotas], default=0) + sum([quota.max_finished_bytes for quota in quotas])


def large_bytes(store_bytes: int) -> int:
    """Return the size above which a tenant is large."""
    return store_bytes // 10


def is_large(replica: Replica, tasks: Tasks, store_bytes: int, queue: str, added: int = 0) -> bool:
    """Whether the queue's tenant has more than a tenth of the store's quota, and more than its own limits."""
    usage = tasks.ledger.usage
    stored = usage.stored.get(queue, 0)
    if prefixes := _team_prefixes(replica.store, queue):
        stored = sum([usage.under(prefix.removeprefix(QUEUE_KEYS)) for prefix in prefixes])
    return stored + added > max(large_bytes(store_bytes), own_limits(replica.store, queue))


def is_large_topic(store: MvccStore, store_bytes: int, topic: bytes, size: int) -> bool:
    """Whether a topic's keys have more than a tenth of the store's quota, and no quota of topics limits them."""
    quotas = [quota for prefix, quota in store.quotas.prefixes.items() if prefix.startswith(TOPIC_KEYS)]
    is_limited = any(quota.max_bytes for quota in quotas if topic.startswith(quota.prefix))
    return size > large_bytes(store_bytes) and not is_limited

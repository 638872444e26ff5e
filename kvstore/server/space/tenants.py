"""The store is divided fairly among *tenants*: a team's queues together, or any other queue alone.

A queue counts as the key kvstore/tasks/NAME. A team's queues are those under the prefix of one quota.
"""

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.mvcc.quotas import QuotaTable
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.server.replica import Replica
from kvstore.state.tasks.admission.permissions import permission_key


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


def tenant_of(table: QuotaTable, queue: str) -> bytes:
    """Return the key that identifies the queue's tenant: its team's prefix, or else the queue's own key."""
    quota = team_quota(table, queue)
    return permission_key(queue) if quota is None else quota.prefix


def own_limits(table: QuotaTable, queue: str) -> int:
    """Return the bytes that the limits of the queue's tenant allow, or 0 if it has none."""
    quota = team_quota(table, queue)
    return 0 if quota is None else quota.max_bytes + quota.max_finished_bytes


def is_large(replica: Replica, store_bytes: int, queue: str, added: int = 0) -> bool:
    """Whether the queue's tenant has more than a tenth of the store's quota, and more than its own limits."""
    table = replica.store.quotas
    usage = replica.tasks.ledger.usage
    quota = team_quota(table, queue)
    stored = usage.stored.get(queue, 0) if quota is None else usage.under(quota.prefix.removeprefix(QUEUE_KEYS))
    return stored + added > max(store_bytes // 10, own_limits(table, queue))

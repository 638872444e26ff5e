"""The store is divided fairly among *holders*: a team's queues together, or any other queue alone."""

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.mvcc.quotas import QuotaTable
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.state.tasks.permissions import permission_key


def queue_quotas(table: QuotaTable, queue: str) -> list[PrefixQuota]:
    """Return the quotas under kvstore/tasks/ that cover a queue, the widest first."""
    key = permission_key(queue)
    prefixes = [key[:length] for length in table.lengths if length <= len(key)]
    return [table.prefixes[prefix] for prefix in prefixes if prefix in table.prefixes and prefix.startswith(QUEUE_KEYS)]


def team_quota(table: QuotaTable, queue: str) -> PrefixQuota | None:
    """Return the widest quota that covers the queue, but not all queues."""
    for quota in queue_quotas(table, queue):
        if quota.prefix != QUEUE_KEYS:
            return quota
    return None


def holder_of(table: QuotaTable, queue: str) -> bytes:
    quota = team_quota(table, queue)
    return permission_key(queue) if quota is None else quota.prefix

"""Quotas in a snapshot file of etcd's format.

The file has only the limits. The usage is counted again after a restore, since etcd may have changed the keys.
"""

from collections.abc import Iterator

from kvstore.pb.quota_pb2 import ListQuotasResponse
from kvstore.store.state.mvcc.quotas import QuotaTable, prefix_row, user_row


def encode_quotas(table: QuotaTable) -> bytes:
    """Encode the limits of all quotas. Return b"" if there are no quotas."""
    saved = ListQuotasResponse(users=[table.users[user] for user in sorted(table.users)])
    for prefix, quota in sorted(table.prefixes.items()):
        limits = saved.prefixes.add(prefix=prefix, max_bytes=quota.max_bytes, max_keys=quota.max_keys)
        if quota.max_finished_bytes:
            limits.max_finished_bytes = quota.max_finished_bytes
    return saved.SerializeToString(deterministic=True)


def quota_rows(saved: ListQuotasResponse) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of the store for what `encode_quotas` has written."""
    for quota in saved.prefixes:
        quota.used_bytes = 0
        quota.used_keys = 0
        quota.uncounted = quota.prefix
        yield prefix_row(quota.prefix), quota.SerializeToString(deterministic=True)
    for user in saved.users:
        yield user_row(user.user), user.SerializeToString(deterministic=True)

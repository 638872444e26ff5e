"""The cluster's limits, by which it deletes data: the most generous settings that any voter has had.

    c limits -> ClusterLimits; missing below feature level 9, and until the members have agreed on them

Voters propose their settings (store/space/agreement.py). Only an operator's request replaces the limits.
"""

from kvstore.pb.quota_pb2 import ClusterLimits
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup


def most_generous(candidates: list[ClusterLimits]) -> ClusterLimits:
    """Return the limits that delete only what all candidates would delete."""
    return ClusterLimits(
        quota_bytes=max(limits.quota_bytes for limits in candidates),
        reclaims=all(limits.reclaims for limits in candidates),
        backup_log_retention_ms=max(limits.backup_log_retention_ms for limits in candidates),
    )


def apply_limits(group: WriteGroup, proposed: ClusterLimits, *, may_lower: bool) -> ClusterLimits:
    candidates = [proposed]
    row = group.get_cluster_row(schema.LIMITS)
    if row is not None and not may_lower:
        candidates.append(ClusterLimits.FromString(row))
    limits = most_generous(candidates)
    group.put_cluster_row(schema.LIMITS, limits.SerializeToString(deterministic=True))
    return limits

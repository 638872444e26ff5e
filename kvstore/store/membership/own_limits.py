"""The settings of this member that count towards the cluster's limits (space/agreement.py)."""

from typing import Final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.pb.quota_pb2 import ClusterLimits
from kvstore.settings.config import ServerConfig

DEFAULT_BYTES: Final = 2 << 30


def limits_of(config: ServerConfig) -> ClusterLimits:
    quota = config.quota_backend_bytes
    # A member without a quota reclaims nothing, but its history still has the default size.
    limits = ClusterLimits(
        quota_bytes=quota if quota > 0 else DEFAULT_BYTES, reclaims=config.auto_compaction_at_quota and quota >= 0
    )
    if config.backup_dir or config.backup_url:
        limits.backup_log_retention_ms = round(min(config.backup_log_retention * 1000, DURATION_MS_MAX))
    return limits

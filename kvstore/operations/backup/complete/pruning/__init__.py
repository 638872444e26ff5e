"""Deletes a cluster's old backups: the standalone files of backup jobs, and the old files of its shipped log."""

from kvstore.operations.backup.complete.pruning.backup_files import prune_files
from kvstore.operations.backup.complete.pruning.shipped_log import drop_before, prune_log, reserve_bytes

__all__ = ["drop_before", "prune_files", "prune_log", "reserve_bytes"]

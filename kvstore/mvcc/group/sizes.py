"""SizeChanges: what uncommitted changes do to the sizes that the storage quota counts.

There are two sums. The *live* bytes are the size of what exists now, and the *written* bytes that of all that was ever
stored. For example, granting a lease adds to both, and revoking it lowers only the live bytes.

`history_bytes` is the size of the history rows that the uncommitted changes have made so far.
"""

from typing import final

from kvstore.mvcc.group.ttl_overlay import TtlOverlay
from kvstore.mvcc.leases import LeaseOverlay
from kvstore.mvcc.live import LEASE_BYTES, LiveBytes, SizeMark


@final
class SizeChanges:
    def __init__(self, committed: LiveBytes) -> None:
        self._base = committed
        self.live_bytes = committed.keys  # puts and deletes update this directly
        self.permanent_bytes = 0  # the size of new rows that are never deleted; `live_bytes` includes them

    def current_mark(self, history_bytes: int) -> SizeMark:
        """Return both sums, for a compaction to the newest revision."""
        return SizeMark(self.live_bytes, self._base.written + history_bytes)

    def compact(self, mark: SizeMark) -> None:
        """Stop counting the history before the revision at which the sums were `mark`."""
        self._base = self._base.compacted(mark)

    def result(self, history_bytes: int, ttls: TtlOverlay, ttl_record_bytes: int, leases: LeaseOverlay) -> LiveBytes:
        """Return the sizes after the commit."""
        live_bytes = self.live_bytes + ttls.added_bytes - ttls.removed_bytes
        added_bytes = history_bytes + self.permanent_bytes + ttls.added_bytes + ttl_record_bytes
        for change in leases.changes:
            if change.granted:
                added_bytes += LEASE_BYTES
                live_bytes += LEASE_BYTES
            if change.row is None:  # revoked
                live_bytes -= LEASE_BYTES
        return self._base._replace(keys=live_bytes, written=self._base.written + added_bytes)

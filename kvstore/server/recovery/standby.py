"""A follower's view of the log that the leader ships to --backup-url. shipper.py takes over if nothing arrives.

`coverage.last` is the highest log index in any shipped file, and `coverage.restorable` the highest that can be
restored.
"""

from typing import final

from kvstore.server.recovery.coverage import Coverage
from kvstore.server.replica import Replica


@final
class Standby:
    def __init__(self, replica: Replica, coverage: Coverage | None) -> None:
        """`coverage` is None if the cluster has no timeline yet."""
        self._replica = replica
        self._coverage = coverage
        self._full_listing_at = 0.0
        self.idle_checks = 0  # how many checks in a row have found a leader that ships nothing

    async def check(self) -> None:
        """Look for new files at the destination. Raises BackupError, which also resets `idle_checks`."""
        idle_checks = self.idle_checks
        self.idle_checks = 0  # stays 0 if the listing fails, finds progress, or no leader is known
        if self._coverage is not None and await self._poll_destination(self._coverage):
            return
        if self._replica.leader_id:
            self.idle_checks = idle_checks + 1

    async def _poll_destination(self, coverage: Coverage) -> bool:
        """List the timeline, and return whether it has changed or already has all applied entries."""
        end_before = (coverage.last, coverage.next_part_after)
        applied = self._replica.store.applied_index
        if self._needs_full_listing(coverage):
            await coverage.list_all()
            self._full_listing_at = self._replica.now() + coverage.audit_seconds
        elif applied > coverage.last:
            await coverage.list_new()

        has_changed = (coverage.last, coverage.next_part_after) != end_before
        return has_changed or applied <= coverage.last

    def _needs_full_listing(self, coverage: Coverage) -> bool:
        if self._replica.now() >= self._full_listing_at:
            return True
        # Without a base backup, or after a gap, a new base backup is expected. Only a full listing finds it.
        awaits_base = coverage.point is None or coverage.restorable < coverage.last
        return awaits_base and coverage.is_cheap_to_list

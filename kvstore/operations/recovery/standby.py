"""A follower's view of the log that the leader ships to --backup-url. roles.py takes over if nothing arrives."""

from typing import final

from kvstore.operations.recovery.coverage import Coverage
from kvstore.store.replica import Replica


@final
class Standby:
    def __init__(self, replica: Replica, coverage: Coverage | None) -> None:
        """`coverage` is None if the cluster has no timeline yet."""
        self._replica = replica
        self._coverage = coverage
        self._full_listing_at = 0.0
        self.idle_polls = 0  # how many polls in a row have found a leader that ships nothing

    async def poll(self) -> None:
        """Look for new files at the destination. Raises BackupError, which also resets `idle_polls`."""
        idle_polls = self.idle_polls
        self.idle_polls = 0  # stays 0 if the listing fails, finds progress, or no leader is known
        if self._coverage is not None and await self._poll_destination(self._coverage):
            return
        if self._replica.leader_id:
            self.idle_polls = idle_polls + 1

    async def _poll_destination(self, coverage: Coverage) -> bool:
        """List the timeline, and return whether it has changed or already has all applied entries."""
        end_before = (coverage.chain.last_index, coverage.chain.next_part_after)
        applied_index = self._replica.store.applied_index
        if self._needs_full_listing(coverage):
            await coverage.list_all()
            self._full_listing_at = self._replica.now() + coverage.listing_seconds
        elif applied_index > coverage.chain.last_index:
            await coverage.list_new()

        has_changed = (coverage.chain.last_index, coverage.chain.next_part_after) != end_before
        return has_changed or applied_index <= coverage.chain.last_index

    def _needs_full_listing(self, coverage: Coverage) -> bool:
        if self._replica.now() >= self._full_listing_at:
            return True
        # Without a base backup, or after a gap, a new base backup is expected. Only a full listing finds it.
        chain = coverage.chain
        awaits_base = chain.last_restorable_file is None or chain.restorable_index < chain.last_index
        return awaits_base and coverage.is_cheap_to_list

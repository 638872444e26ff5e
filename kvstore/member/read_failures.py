"""Decides what a member does when a read of its store fails.

Normally the member exits. With --repair-from-peers, a member whose store is corrupt restarts instead, and replaces the
store with a peer's copy.
"""

from collections.abc import Iterable

from kvstore.member.exits import NeedsRepair, OnFatal
from kvstore.settings.config import ServerConfig
from kvstore.store.data import repair
from kvstore.store.state.cluster.members import MemberRecord
from kvstore.store.state.mvcc.store import StoreCorrupt, StoreError


class ReadFailureHandler:
    def __init__(self, config: ServerConfig, on_fatal: OnFatal) -> None:
        self._data_dir = config.data_dir
        self._may_repair = config.repair_from_peers
        self._on_fatal = on_fatal
        # A copy of the membership, because `handle` may run in the store's threads, which must not access the server.
        self._members: list[MemberRecord] = []

    def set_members(self, members: Iterable[MemberRecord]) -> None:
        """Record the cluster's members, including this one. Call this once the store is open, and after each change."""
        self._members = list(members)

    def handle(self, error: StoreError) -> None:
        """Stop the member, unless the store is still being opened and can be repaired right away."""
        cause: Exception = error
        if isinstance(error, StoreCorrupt):
            is_opening = not self._members  # the membership is read from the store
            if is_opening and self._may_repair:
                return  # the code that opens the store also repairs it
            has_peers = len(self._members) > 1
            if has_peers:
                is_marked = self._mark_corrupt(error)
                if is_marked and self._may_repair:
                    cause = NeedsRepair(str(error))
        self._on_fatal(cause)  # never returns: it restarts the process for NeedsRepair, and exits otherwise

    def _mark_corrupt(self, error: StoreCorrupt) -> bool:
        """Mark the data directory as corrupt for the next start. Return whether the mark was written."""
        try:
            # Without --repair-from-peers, the mark only records the corruption, until a later start has that flag.
            repair.mark(self._data_dir, str(error), self._members, is_decided=self._may_repair)
        except OSError:  # the corruption must be reported even so
            return False
        return True

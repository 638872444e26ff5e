"""Decides what a member does when a read of its store fails.

Normally the member exits. With --repair-from-peers, a member whose store is corrupt restarts instead, and replaces the
store with a peer's copy.
"""

import contextlib
from collections.abc import Iterable

from kvstore.member.exits import NeedsRepair, OnFatal
from kvstore.mvcc.store import StoreCorrupt, StoreError
from kvstore.server.data import repair
from kvstore.settings.config import ServerConfig
from kvstore.state.cluster.members import Member


class ReadFailureHandler:
    def __init__(self, config: ServerConfig, on_fatal: OnFatal) -> None:
        self._data_dir = config.data_dir
        self._may_repair = config.repair_from_peers
        self._on_fatal = on_fatal
        # A copy of the membership, because `handle` may run in the store's threads, which must not access the server.
        self._members: list[Member] = []

    def set_members(self, members: Iterable[Member]) -> None:
        """Record the cluster's members, including this one. Call this once the store is open, and after each change."""
        self._members = list(members)

    def handle(self, error: StoreError) -> None:
        """Stop the member, unless the store is still being opened and can be repaired right away."""
        if isinstance(error, StoreCorrupt):
            is_opening = not self._members  # the membership is read from the store
            if is_opening and self._may_repair:
                return  # the code that opens the store also repairs it
            has_peers = len(self._members) > 1
            if has_peers:
                self._request_repair(error)
        self._on_fatal(error)

    def _request_repair(self, error: StoreCorrupt) -> None:
        """Mark the data directory as corrupt, and restart if the operator has allowed repairs."""
        with contextlib.suppress(OSError):  # the corruption must be reported even if the mark cannot be written
            # An undecided repair waits for a later start with --repair-from-peers.
            repair.mark(self._data_dir, str(error), self._members, is_decided=self._may_repair)
            if self._may_repair:
                self._on_fatal(NeedsRepair(str(error)))

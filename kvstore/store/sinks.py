"""Tells a member's components what has changed in its state, after an entry is applied or a snapshot is installed.

The applier calls its methods, each of which is named after what it reports.
"""

from collections.abc import Callable
from typing import Protocol, final

from kvstore.auth.changes import TokenChange
from kvstore.common.failpoints import fail
from kvstore.store.periodic import Changes
from kvstore.store.requests.batcher import Batcher
from kvstore.store.state.applier import Result
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.leases import LeaseChange
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import WatchHub
from kvstore.store.state_machine import Housekeeper


class ClusterCache(Protocol):
    """A component that caches some of the cluster's own rows, such as its members, version or alarms."""

    def refresh(self) -> None: ...


@final
class Sinks:
    def __init__(
        self,
        store: MvccStore,
        member_id: int,
        batcher: Batcher,
        hub: WatchHub,
        housekeeper: Housekeeper,
        changes: Changes,
    ) -> None:
        self._store = store
        self._member_id = member_id
        self._batcher = batcher
        self._hub = hub
        self._housekeeper = housekeeper
        self._changes = changes

        # The subscribers, which are called in the order of these lists and must not raise.
        self.cluster_caches: list[ClusterCache] = []
        self.on_leases: list[Callable[[list[LeaseChange]], None]] = []
        self.on_tokens: list[Callable[[list[TokenChange]], None]] = []
        self.on_applied: list[Callable[[], None]] = []
        self.on_results: Callable[[], None] = lambda: None  # called after results were passed to the clients' callbacks

    @property
    def watched(self) -> bool:
        """Whether anyone is watching. If not, the applier builds no events."""
        return bool(self._hub.streams)

    def members(self) -> None:
        """The cluster's own rows have changed."""
        for cache in self.cluster_caches:
            cache.refresh()

    def leases(self, changes: list[LeaseChange]) -> None:
        for callback in self.on_leases:
            callback(changes)

    def tokens(self, changes: list[TokenChange]) -> None:
        """Tokens, users or roles have changed."""
        for callback in self.on_tokens:
            callback(changes)

    def events(self, batch: list[RevisionEvents]) -> None:
        """Keys have changed."""
        fail("watchBeforeNotify")
        self._hub.notify(batch)

    def results(self, results: list[tuple[int, Result]]) -> None:
        """Requests of this member have their results, which are given by sequence number."""
        self._batcher.results(results)
        self.on_results()

    def applied(self, index: int, term: int) -> None:
        """The entries up to `index` have been applied, and all their changes have been reported."""
        self._batcher.own.fail_older_terms(term)
        self._housekeeper.wake_deletion_if_pending()
        for callback in self.on_applied:
            callback()
        self._changes.notify()

    def on_snapshot_installed(self) -> None:
        """A snapshot has replaced the state. Our requests whose entries it skipped will never get their results."""
        self.members()
        store = self._store
        last_own_request = store.seen.get(self._member_id, (0, 0))  # its (boot, sequence)
        self._batcher.own.fail_skipped(last_own_request)
        self._batcher.own.fail_older_terms(store.applied_term)
        self._changes.notify()

"""Tells a member's components what has changed in its state, after an entry is applied or a snapshot is installed.

The applier calls `members`, `events`, `results` and `applied`, each named after what it reports (its `ApplySinks`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, final

from kvstore.common.failpoints import fail
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.store.leases.leases import Leases
from kvstore.store.periodic import Changes
from kvstore.store.replica import Replica
from kvstore.store.requests.batcher import Batcher
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import Result
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.watch import WatchHub
from kvstore.store.state_machine import Housekeeper


class ClusterCache(Protocol):
    """A component that caches some of the cluster's own rows, such as its members, version or alarms."""

    def refresh(self) -> None: ...


@final
@dataclass(kw_only=True, eq=False)
class Sinks:
    replica: Replica
    batcher: Batcher
    hub: WatchHub
    leases: Leases
    housekeeper: Housekeeper
    quota: Quota
    space: SpaceJobs
    changes: Changes
    cluster_caches: Sequence[ClusterCache]  # refreshed in this order
    on_results: Callable[[], None]  # called after results were passed to the clients' callbacks

    @property
    def watched(self) -> bool:
        """Whether anyone is watching. If not, the applier builds no events."""
        return bool(self.hub.streams)

    def members(self) -> None:
        """The cluster's own rows have changed."""
        for cache in self.cluster_caches:
            cache.refresh()

    def events(self, batch: list[RevisionEvents]) -> None:
        """Keys have changed."""
        fail("watchBeforeNotify")
        self.hub.notify(batch)

    def results(self, results: list[tuple[int, Result]]) -> None:
        """Requests of this member have their results, which are given by sequence number."""
        self.batcher.results(results)
        self.on_results()

    def applied(self, index: int, term: int) -> None:
        """The entries up to `index` have been applied, and all their changes have been reported."""
        self.batcher.own.fail_older_terms(term)
        self.leases.applied_term = term
        self.housekeeper.wake_deletion_if_pending()
        self.quota.applied()
        self.space.applied()
        self.changes.notify()

    def on_snapshot_installed(self) -> None:
        """A snapshot has replaced the state. Our requests whose entries it skipped will never get their results."""
        self.members()
        store = self.replica.store
        last_own_request = store.seen.get(self.replica.member_id, (0, 0))  # its (boot, sequence)
        self.batcher.own.fail_skipped(last_own_request)
        self.batcher.own.fail_older_terms(store.applied_term)
        self.changes.notify()

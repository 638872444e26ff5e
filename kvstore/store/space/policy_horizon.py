"""Works out how far the retention policy (a `HistoryBudget`) wants to prune the history, ignoring subscriptions.

The result is a *horizon*, which gives each key range the revision at which its history begins. For example, a policy
keeps 1 GB, but only one day under logs/. Then logs/ is pruned by age first, and all keys are pruned only as far as the
rest still exceeds 1 GB. `a.raised(b)` has the later of two horizons' revisions for each key.

A *due* revision or horizon is the one before which a policy wants the history pruned.
"""

from typing import final

from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.hot_counters import SPARED_PARTS, counter_horizon
from kvstore.store.state.mvcc.history.retention import due_horizon, due_revision
from kvstore.store.state.mvcc.history.size import HistorySize
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from kvstore.store.state.mvcc.store import MvccStore


def time_for_age_limits(replica: Replica) -> int:
    """Return the time against which age limits are checked.

    Pruning cannot be undone, so this is never later than the time on which a majority of the voters' clocks agree.
    """
    agreed_time = replica.agreed_time()
    cluster_time = replica.log_time() - read_offset(replica.store)  # less what operators have set the clock back
    return min(agreed_time, cluster_time)


@final
class HorizonFinder:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        # The history's size is normally the number of bytes written. That overstates it once some keys are pruned
        # further than others, and only then is it measured.
        self.measured_size: HistorySize | None = None

    async def find(self, policy: HistoryBudget, now: int) -> Horizon:
        """Return how far the policy wants to prune.

        Some keys are pruned further than the rest: prefixes with their own age limit, and counters whose increments
        fill the history. They are considered first, because the space that they free need not come from other keys.
        """
        store = self._store
        for_prefixes = due_horizon(store, policy, now) if policy.prefixes else Horizon()
        for_counters = counter_horizon(store, policy.bytes)
        for_some_keys = for_prefixes.raised(for_counters)
        await self.measure(for_some_keys.raised(store.pruned))  # what is already pruned takes no space either

        prunes_counters = for_counters.highest() > 0  # revision 0 prunes nothing
        revision = self._revision_for_all_keys(policy, self.measured_size, now, prunes_counters=prunes_counters)
        for_all_keys = Horizon(revisions=(revision,))
        return store.kept.spared(for_some_keys.raised(for_all_keys))

    async def measure(self, horizon: Horizon) -> None:
        """Set `measured_size` to the size of the history that would remain after pruning to `horizon`.

        It becomes None if the number of written bytes is accurate. That is so if all keys are pruned equally far.
        """
        store = self._store
        # Earlier revisions have only kept changes, which the policy neither counts nor reads.
        horizon = horizon.raised(Horizon(revisions=(store.first_prunable_revision,)))
        size = None
        differs_by_key = len(horizon.keys) > 1
        if differs_by_key:
            size = self.measured_size or HistorySize(store)
            await size.measure(horizon)
        self.measured_size = size

    def _revision_for_all_keys(
        self, policy: HistoryBudget, measured_size: HistorySize | None, now: int, *, prunes_counters: bool
    ) -> int:
        """Return the revision up to which the policy's limits on size and age prune every key."""
        if measured_size is None or not policy.bytes:
            return due_revision(self._store, policy, now)

        # The increments of counters get 1/16 of the limit on top, so that they do not push out other history.
        # Only the measured size needs this margin, since only it reflects the pruning of counters.
        margin = policy.bytes // SPARED_PARTS if prunes_counters else 0
        by_size = self._revision_by_size(measured_size, policy.bytes, margin, now)
        return max(by_size, self._revision_by_age(policy, now))

    def _revision_by_size(self, measured_size: HistorySize, limit: int, margin: int, now: int) -> int:
        """Both the written bytes and the measured size may be too high, so use the one that prunes less."""
        size_limit_only = HistoryBudget(bytes=limit)
        by_written_bytes = due_revision(self._store, size_limit_only, now)
        by_measured_size = measured_size.due_revision(limit + margin)
        return min(by_written_bytes, by_measured_size)

    def _revision_by_age(self, policy: HistoryBudget, now: int) -> int:
        age_limits_only = HistoryBudget()
        age_limits_only.CopyFrom(policy)
        age_limits_only.ClearField("bytes")
        return due_revision(self._store, age_limits_only, now)

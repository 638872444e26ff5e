"""Decides how far the history may be pruned, given what subscriptions have not read yet.

A *horizon* is the revision at which the history begins, which may differ by key range. A subscription *holds* the
history that it still needs, but only down to a *floor*, so that a consumer that has stopped cannot fill the disk.

For example, the retention policy wants to prune up to revision 900, and the floor is 500:

    the subscription needs    the history is pruned up to
    950 and later             900
    700 and later             700
    300 and later             500, and the subscription gets a *gap* from 300 to 499

A prefix with a quota can be *exempt* from the floor, so that other teams' writes cause it no gap (prefix_holds.py).
subscription_progress.py finds what each subscription needs, and subscription_checks.py records the gaps.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import held_bytes
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.server.replica import Replica
from kvstore.server.space.prefix_holds import Hold, PrefixHolds
from kvstore.server.space.subscription_checks import record_checks
from kvstore.server.space.subscription_progress import (
    Progress,
    read_progress,
)
from kvstore.state.tasks.tables.consumer_groups import next_revision
from kvstore.state.topics.gaps import resume_revision
from kvstore.state.topics.offsets import offset_of, unregistered

# The search for unread changes looks this many revisions past the pruning point. Its result then stays valid for
# several prunings, so an idle subscription needs fewer log entries.
LOOKAHEAD: Final = 100_000


class HeldBytes(NamedTuple):
    """The size of the history that is kept beyond the retention policy."""

    for_all_keys: int = 0
    for_prefixes: int = 0  # kept only under the prefixes that are exempt from the floor (prefix_holds.py)

    @property
    def against_limit(self) -> int:
        """The limit for unread history applies to each of the two sizes separately."""
        return max(self.for_all_keys, self.for_prefixes)


@final
class SubscriptionHolds:
    """Tells pruning what subscriptions still need, and records the gaps of those that lose changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._prefix_holds = PrefixHolds(replica.store)
        self.slowest: str | None = None  # the subscription that held back the most history at the last pruning

    async def limit_pruning(self, policy_horizon: Horizon, floor: Horizon, prefix_bytes_max: int = 0) -> Horizon:
        """Return how far the history may be pruned, and record in the log which subscriptions lose changes as a result.

        Subscriptions under prefixes with a quota may hold `prefix_bytes_max` of history even below the floor.
        If KvError is raised, nothing may be pruned.
        """
        replica = self._replica
        bare_offsets = await unregistered(replica.store, replica.tasks.ledger)  # offsets without a subscription
        # The ids later reveal which subscriptions were created or moved during the awaits below.
        ids_at_start = {queue: subscription.id for queue, subscription in replica.tasks.ledger.subscriptions.items()}
        target = self._after_pruning_to(policy_horizon)
        progresses = await read_progress(replica, ids_at_start.keys(), target, lookahead=LOOKAHEAD, floor=floor)

        holds = [_hold_from(progress.first_needed, progress.subscription) for progress in progresses]
        # Only these holds can be exempt. `_prefix_holds` keeps its choice for `_allowed_horizon` and `measure_held`.
        await self._prefix_holds.choose_exempt(holds, policy_horizon, floor, prefix_bytes_max)
        holds += self._holds_of_bare_offsets(bare_offsets)
        holds += self._holds_of_changed_subscriptions(ids_at_start)

        allowed = self._allowed_horizon(holds, policy_horizon, floor)
        self.slowest = _slowest_subscription(holds, policy_horizon)
        await self._record_gaps(progresses, allowed, policy_horizon)
        return allowed

    def measure_held(self, policy_horizon: Horizon) -> HeldBytes:
        """Return how much history before `policy_horizon` the last pruning has kept."""
        without_exempt = self._prefix_holds.lower_for_exempt_holds(policy_horizon)  # so that no byte is counted twice
        return HeldBytes(
            for_all_keys=held_bytes(self._replica.store, without_exempt), for_prefixes=self._prefix_holds.exempt_bytes
        )

    def _after_pruning_to(self, horizon: Horizon) -> Horizon:
        """Return where the history would then begin. `raised` takes the later of two revisions for each key."""
        return horizon.raised(self._replica.store.horizon)

    def _holds_of_bare_offsets(self, offsets: Sequence[Subscription]) -> list[Hold]:
        """Release 0.1 has left offsets without a subscription. Their keys are unknown, so they hold all keys."""
        holds = []
        for offset in offsets:
            revision = next_revision(offset.place)
            if revision >= self._replica.store.first_prunable_revision:  # otherwise the offset is already pruned
                holds.append(Hold(revision, low=b"", high=None, name=offset.name))
        return holds

    def _holds_of_changed_subscriptions(self, earlier_ids: dict[str, int]) -> list[Hold]:
        """Hold everything after the offset of each subscription that is new, or that a seek has given a new id."""
        holds = []
        for queue, subscription in self._replica.tasks.ledger.subscriptions.items():
            if earlier_ids.get(queue) != subscription.id:
                revision = resume_revision(subscription, offset_of(self._replica.store, subscription))
                holds.append(_hold_from(revision, subscription))
        return holds

    def _allowed_horizon(self, holds: list[Hold], policy_horizon: Horizon, floor: Horizon) -> Horizon:
        """Lower the policy's horizon for the holds. Only those of exempt prefixes lower it beyond the floor."""
        exempt_holds = set(self._prefix_holds.exempt_holds())
        ordinary_holds = [hold.span for hold in holds if hold not in exempt_holds]
        lowered_for_holds = policy_horizon.held(ordinary_holds)
        stopped_at_floor = lowered_for_holds.raised(floor)  # the later of the two
        return self._prefix_holds.lower_for_exempt_holds(stopped_at_floor, split_at=policy_horizon.keys)

    async def _record_gaps(self, progresses: list[Progress], allowed: Horizon, policy_horizon: Horizon) -> None:
        """Record the gaps, and let idle subscriptions skip the revisions that the policy wants to prune."""
        new_horizon = self._after_pruning_to(allowed)
        horizon_without_holds = policy_horizon.raised(new_horizon)
        await record_checks(self._replica, progresses, new_horizon, target=horizon_without_holds)


def _hold_from(revision: int, subscription: Subscription) -> Hold:
    low, high = range_bounds(subscription.key, subscription.range_end)
    return Hold(revision, low, high, subscription.name)


def _slowest_subscription(holds: list[Hold], policy_horizon: Horizon) -> str | None:
    """Return the subscription with the oldest hold on history that the policy wants to prune, if there is one."""
    for hold in sorted(holds, key=lambda hold: hold.revision):
        if hold.revision < policy_horizon.highest(hold.low, hold.high):
            return hold.name
    return None

"""Decides how far the history may be pruned, given what subscriptions have not read yet.

A *horizon* is the revision at which the history begins, which may differ by key range. A subscription *holds* the
history that it still needs, but only down to a *floor*, so that a consumer that has stopped cannot fill the disk.

For example, the retention policy wants to prune up to revision 900, and the floor is 500:

    the subscription needs    the history is pruned up to
    950 and later             900
    700 and later             700
    300 and later             500, and the subscription gets a *gap* from 300 to 499

subscription_progress.py finds what each subscription needs, and subscription_checks.py records the gaps.
"""

import asyncio
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.pb.tasks_pb2 import (
    Subscription,
)
from kvstore.server.replica import Replica
from kvstore.server.space.prefix_holds import Hold, PrefixHolds
from kvstore.server.space.subscription_checks import move_groups, record_checks
from kvstore.server.space.subscription_progress import (
    deferred_revisions,
    examine,
    first_kept_revision,
)
from kvstore.state.tasks.tables.consumer_groups import next_revision
from kvstore.state.topics.gaps import resume_revision
from kvstore.state.topics.offsets import offset_of, unregistered
from kvstore.state.topics.selection import may_read

# The search for unread changes looks this many revisions past the pruning point. Its result then stays valid for
# several prunings, so an idle subscription needs fewer log entries.
LOOKAHEAD: Final = 100_000

_NO_PRUNING: Final = Horizon()
_HISTORY_START: Final = 0  # in place of a revision: wherever the history begins

CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: a subscription changed while it was being checked")


@final
class SubscriptionRetention:
    """Tells pruning what subscriptions still need, and records the gaps of those that lose changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._queues_to_catch_up: set[str] = set()
        self._catching_up = asyncio.Lock()
        self.slowest: str | None = None  # the subscription that held back the most history at the last pruning
        self.prefix_holds = PrefixHolds(replica.store)

    @property
    def _subscriptions(self) -> dict[str, Subscription]:
        """The subscriptions by queue. A subscription gets a new `id` whenever a seek moves its offset."""
        return self._replica.tasks.ledger.subscriptions

    @property
    def _can_record_checks(self) -> bool:
        return self._replica.store.feature_level >= schema.LEVEL_DELIVERY

    # Pruning by the retention policy

    async def prepare(self, policy_horizon: Horizon, floor: Horizon, prefix_bytes_max: int = 0) -> Horizon:
        """Return how far the history may be pruned, and record in the log which subscriptions lose changes as a result.

        Subscriptions under prefixes with a quota may hold `prefix_bytes_max` of history even below the floor.
        This also updates `slowest` and `prefix_holds`. If KvError is raised, nothing may be pruned.
        """
        replica = self._replica
        store = replica.store
        unregistered_offsets = await unregistered(store, replica.tasks.ledger)
        ids_by_queue = {queue: subscription.id for queue, subscription in self._subscriptions.items()}
        # `raised` takes the later of two revisions for each key.
        target = policy_horizon.raised(store.horizon)
        examined = await examine(replica, ids_by_queue.keys(), target, lookahead=LOOKAHEAD, floor=floor)
        holds = [_hold_from(progress.first_needed, progress.subscription) for progress in examined]
        await self.prefix_holds.choose(holds, policy_horizon, floor, prefix_bytes_max)

        # Older clients store only an offset, without registering a subscription. Their keys are unknown, so they hold
        # the history of all keys.
        for offset in unregistered_offsets:
            revision = next_revision(offset.place)
            if revision >= store.first_revision:  # otherwise the offset is already pruned
                holds.append(Hold(revision, low=b"", high=None, name=offset.name))
        holds += self._unexamined_holds(ids_by_queue)

        allowed = self._allowed_horizon(holds, policy_horizon, floor)
        self.slowest = _slowest_subscription(holds, policy_horizon)
        if self._can_record_checks:
            new_horizon = allowed.raised(store.horizon)
            await record_checks(replica, examined, new_horizon, target=policy_horizon.raised(new_horizon))
        return allowed

    def _unexamined_holds(self, examined_ids: dict[str, int]) -> list[Hold]:
        """Hold everything after the offset of each subscription that was created or moved during the examination."""
        holds = []
        for queue, subscription in self._subscriptions.items():
            if examined_ids.get(queue) != subscription.id:
                revision = resume_revision(subscription, offset_of(self._replica.store, subscription))
                holds.append(_hold_from(revision, subscription))
        return holds

    def _allowed_horizon(self, holds: list[Hold], policy_horizon: Horizon, floor: Horizon) -> Horizon:
        """Lower the policy's horizon for the holds. Only the holds that `prefix_holds` has granted pass the floor."""
        granted_holds = set(self.prefix_holds.granted_holds())
        ordinary_holds = [hold.span for hold in holds if hold not in granted_holds]
        lowered = policy_horizon.held(ordinary_holds)
        stopped_at_floor = lowered.raised(floor)
        return self.prefix_holds.lowered(stopped_at_floor, policy_horizon)

    # The limits of topics. A limit first *drops* old messages by moving the topic's start, which hides them from the
    # subscriptions to that one topic. The dropped messages are pruned later.

    async def record_topic_gaps(self, topic_starts: Horizon) -> None:
        """Record what subscriptions lose if topics get these starts. Holds do not delay a limit. Raises KvError."""
        new_horizon = topic_starts.raised(self._replica.store.horizon)
        queues = []
        for queue, subscription in self._subscriptions.items():
            reads_only_a_limited_topic = first_kept_revision(topic_starts, subscription) != _HISTORY_START
            if reads_only_a_limited_topic:
                queues.append(queue)
        examined = await examine(self._replica, queues, new_horizon, lookahead=1)
        await record_checks(self._replica, examined, new_horizon, target=new_horizon)

    async def prunable_topics(self) -> dict[bytes, int]:
        """Return, for each topic, the revision up to which its dropped messages can be pruned.

        Topics with nothing to prune are omitted. A subscription to several topics has a single offset and cannot skip
        the messages of just one topic, so pruning waits for such subscriptions.
        """
        store = self._replica.store
        budget = store.background_budget()
        prune_to = self._still_to_prune(store.horizon.topics, revision_max=store.compact_revision)
        if not prune_to:
            return {}
        unregistered_offsets = await unregistered(store, self._replica.tasks.ledger)
        unregistered_revisions = [next_revision(offset.place) for offset in unregistered_offsets]

        # The outer loop repeats for the subscriptions that are created or moved meanwhile.
        examined: set[tuple[str, int]] = set()
        while remaining := self._subscriptions_except(examined):
            for subscription in remaining:
                examined.add((subscription.name, subscription.id))
                await self._spare_needed_messages(prune_to, subscription)
                await budget.pause_if_spent()

        needed_revisions = [revision for revision in unregistered_revisions if revision >= store.first_revision]
        return self._still_to_prune(prune_to, revision_max=min([store.compact_revision, *needed_revisions]))

    def _subscriptions_except(self, names_and_ids: set[tuple[str, int]]) -> list[Subscription]:
        return [
            subscription
            for subscription in self._subscriptions.values()
            if (subscription.name, subscription.id) not in names_and_ids
        ]

    def _still_to_prune(self, prune_to: dict[bytes, int], revision_max: int) -> dict[bytes, int]:
        """Cap each topic's revision at `revision_max`, and leave out the topics that are already pruned that far."""
        pruned = self._replica.store.pruned
        capped = {topic: min(revision, revision_max) for topic, revision in prune_to.items()}
        return {topic: revision for topic, revision in capped.items() if revision > pruned.at(topic)}

    async def _spare_needed_messages(self, prune_to: dict[bytes, int], subscription: Subscription) -> None:
        """Lower `prune_to` to the first revision that the subscription needs, for each topic that it reads."""
        topics = [topic for topic in prune_to if may_read(subscription, topic)]
        if not topics:
            return
        queue = SUBSCRIPTION_QUEUE + subscription.name
        for progress in await examine(self._replica, [queue], _NO_PRUNING, lookahead=0):
            for topic in topics:
                prune_to[topic] = min(prune_to[topic], progress.first_needed)

    # Subscriptions whose offsets are already pruned. That happens if an older release has pruned without recording
    # gaps, or if a seek has moved a subscription back.

    def is_behind(self, subscription: Subscription) -> bool:
        """Whether the revision at which the subscription would resume has been pruned."""
        store = self._replica.store
        first_kept = first_kept_revision(store.horizon, subscription)
        next_revisions = [resume_revision(subscription, offset_of(store, subscription))]
        next_revisions += deferred_revisions(subscription)
        return any(_HISTORY_START < revision < first_kept for revision in next_revisions)

    async def catch_up(self, queue: str) -> None:
        """Advance a subscription past pruned revisions, and record any gap. Raises KvError.

        Concurrent calls share one search.
        """
        self._queues_to_catch_up.add(queue)
        async with self._catching_up:
            if queue in self._queues_to_catch_up:  # otherwise another call has handled this queue meanwhile
                await self._catch_up_all()
        subscription = self._subscriptions.get(queue)
        if subscription is not None and self.is_behind(subscription):
            raise CHANGED.fresh()

    async def _catch_up_all(self) -> None:
        queues = self._queues_to_catch_up
        self._queues_to_catch_up = set()
        horizon = self._replica.store.horizon
        examined = await examine(self._replica, queues, horizon, lookahead=1)
        if self._can_record_checks:
            await record_checks(self._replica, examined, horizon, target=horizon)
        else:
            await move_groups(self._replica, examined, horizon)


def _hold_from(revision: int, subscription: Subscription) -> Hold:
    low, high = range_bounds(subscription.key, subscription.range_end)
    return Hold(revision, low, high, subscription.name)


def _slowest_subscription(holds: list[Hold], policy_horizon: Horizon) -> str | None:
    """Return the subscription with the oldest hold on history that the policy wants to prune, if there is one."""
    for hold in sorted(holds, key=lambda hold: hold.revision):
        if hold.revision < policy_horizon.highest(hold.low, hold.high):
            return hold.name
    return None

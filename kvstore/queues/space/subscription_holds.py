"""Decides how far the history may be pruned, given what subscriptions have not read yet.

A *horizon* is the revision at which the history begins, which may differ by key range. A subscription *holds* the
history of its own keys that it still needs. What all of them hold beyond the retention policy has a limit. Above it,
the largest *backlogs* (unread_backlogs.py) are *full*: those above the level down to which they would all fit.

For example, the limit is 100 MB, and three backlogs have 90, 30 and 1 MB. The level is 69 MB, so the first is full:

    the backlog of a topic         stays, and the topic's publishers are refused (reserve.py)
    the backlog of ordinary keys   loses its oldest 21 MB, and its subscription gets a *gap*

Below levels.NO_EVICTION not all members would refuse, so a topic is treated like ordinary keys. With a limit of 0,
nothing is held. subscription_progress.py finds what each subscription needs, and subscription_checks.py records gaps.
"""

from collections.abc import Sequence
from typing import Final, final

import structlog

from kvstore.common import levels
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.command_pb2 import FullTopic, FullTopics, HistoryCommand
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.subscription_checks import record_checks
from kvstore.queues.space.subscription_progress import Progress, first_kept_revision, read_progress
from kvstore.queues.space.task_cuts import cut_largest_first
from kvstore.queues.space.unread_backlogs import Backlog, Hold, UnreadBacklogs, wants
from kvstore.queues.state.tasks.tables.consumer_groups import next_revision
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import resume_revision
from kvstore.queues.state.topics.offsets import offset_of, unregistered
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.horizon import Horizon

log = structlog.get_logger(__name__)

# The search for unread changes looks this many revisions past the pruning point. Its result then stays valid for
# several prunings, so an idle subscription needs fewer log entries.
LOOKAHEAD: Final = 100_000
UNDER_WAY_SHARE: Final = 1.25  # acknowledgements may publish to full topics until this share of the limit is held
TOPICS_MAX: Final = 1000  # the most topics that are listed as full, or whose strays are pruned at once
_ALL_KEYS: Final = b"\0"  # as both `key` and `range_end`


@final
class SubscriptionHolds:
    """Tells pruning what subscriptions still need, and deals with those that need too much."""

    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._backlogs = UnreadBacklogs(replica.store)
        # As of the last pruning, and only on the leader:
        self.held_bytes = 0
        self.slowest: str | None = None  # the subscription with the largest backlog

    def forget(self) -> None:
        self._backlogs = UnreadBacklogs(self._replica.store)
        self.held_bytes = 0
        self.slowest = None

    async def release(self) -> None:
        """Admit all publishers, because nothing is held. Raises KvError."""
        self.forget()
        await self._refuse_publishers([])

    async def limit_pruning(self, policy_horizon: Horizon, bytes_max: int) -> Horizon:
        """Return how far the history may be pruned, and record in the log which subscriptions lose changes as a result.

        If KvError is raised, nothing may be pruned.
        """
        replica = self._replica
        bare_offsets = await unregistered(replica.store, self._tasks.ledger)  # offsets without a subscription
        # The ids later reveal which subscriptions were created or moved during the awaits below.
        ids_at_start = {queue: subscription.id for queue, subscription in self._tasks.ledger.subscriptions.items()}
        target = policy_horizon.raised(replica.store.horizon)  # the later of two revisions, for each key
        progresses = await read_progress(replica, self._tasks, ids_at_start.keys(), target, lookahead=LOOKAHEAD)

        allowed = policy_horizon
        if bytes_max:
            holds = [Hold(progress.first_needed, progress.subscription) for progress in progresses]
            holds = self._behind(policy_horizon, holds + self._holds_of_bare_offsets(bare_offsets))
            backlogs, strays = await self._backlogs.measure(holds, policy_horizon)
            holds = await self._enforce_limit(holds, backlogs, bytes_max)
            holds += self._behind(policy_horizon, self._holds_of_changed_subscriptions(ids_at_start))
            allowed = await self._allowed_horizon(policy_horizon, holds, strays)
        else:
            await self.release()
        await self._record_gaps(progresses, allowed, target)
        return allowed

    def _behind(self, policy_horizon: Horizon, holds: Sequence[Hold]) -> list[Hold]:
        """Return the holds on history that still exists, and that the policy wants to prune."""
        behind = []
        for revision, subscription in holds:
            first_held = max(revision, first_kept_revision(self._replica.store.horizon, subscription))
            if first_held < first_kept_revision(policy_horizon, subscription):
                behind.append(Hold(first_held, subscription))
        return behind

    def _holds_of_bare_offsets(self, offsets: Sequence[Subscription]) -> list[Hold]:
        """Release 0.1 has left offsets without a subscription. Their keys are unknown, so they hold all keys."""
        holds = []
        for offset in offsets:
            revision = next_revision(offset.place)
            if revision >= self._replica.store.first_prunable_revision:  # otherwise the offset is already pruned
                holds.append(Hold(revision, Subscription(name=offset.name, key=_ALL_KEYS, range_end=_ALL_KEYS)))
        return holds

    def _holds_of_changed_subscriptions(self, earlier_ids: dict[str, int]) -> list[Hold]:
        """Hold everything after the offset of each subscription that is new, or that a seek has given a new id."""
        holds = []
        for queue, subscription in self._tasks.ledger.subscriptions.items():
            if earlier_ids.get(queue) != subscription.id:
                revision = resume_revision(subscription, offset_of(self._replica.store, subscription))
                holds.append(Hold(revision, subscription))
        return holds

    async def _enforce_limit(self, holds: list[Hold], backlogs: list[Backlog], bytes_max: int) -> list[Hold]:
        """Refuse the publishers of full topics. Returns the holds, less what other full backlogs must give up."""
        sizes = dict(enumerate(backlog.size for backlog in backlogs))
        self.held_bytes = sum(sizes.values())
        self.slowest = max(backlogs, key=lambda backlog: backlog.size).holds[0].subscription.name if backlogs else None

        can_refuse = self._replica.store.feature_level >= levels.NO_EVICTION
        full_topics = []
        floors: dict[str, int] = {}  # by subscription: it loses the changes before this revision
        excesses = cut_largest_first(sizes, self.held_bytes - bytes_max)
        for number, excess in sorted(excesses.items(), key=lambda item: -item[1]):
            backlog = backlogs[number]
            if backlog.topic and can_refuse:
                full_topics.append(FullTopic(prefix=backlog.topic, subscription=backlog.holds[0].subscription.name))
                continue
            floor = backlog.revision_after(excess)
            for _, subscription in backlog.holds:
                floors[subscription.name] = max(floor, floors.get(subscription.name, 0))
        await self._refuse_publishers(full_topics, delays_acks=self.held_bytes > UNDER_WAY_SHARE * bytes_max)
        return [Hold(max(hold.revision, floors.get(hold.subscription.name, 0)), hold.subscription) for hold in holds]

    async def _refuse_publishers(self, topics: list[FullTopic], *, delays_acks: bool = False) -> None:
        """`topics` has the largest backlog first."""
        if len(topics) > TOPICS_MAX:  # name their subscriptions instead
            topics = [FullTopic(subscription=name) for name in dict.fromkeys(topic.subscription for topic in topics)]
            del topics[TOPICS_MAX:]
        for topic in topics:
            topic.delays_acks = delays_acks
        if not delays_acks:  # the order is unused then, and a fixed one saves log entries
            topics.sort(key=lambda topic: (topic.prefix, topic.subscription))
        if topics == list(self._replica.store.history.backlogged):
            return
        command = HistoryCommand(backlogged=FullTopics(topics=topics))
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
        if topics:
            log.warning(
                "refusing the publishers of topics with too many unread messages",
                subscriptions=sorted({topic.subscription for topic in topics})[:10],
                what_to_do="start their consumers, delete them, or raise `kvctl history retention --unread-size`",
            )

    async def _allowed_horizon(self, policy_horizon: Horizon, holds: list[Hold], strays: list[bytes]) -> Horizon:
        """Lower the policy's horizon for the keys of each hold. Strays among these keys get starts of their own."""
        store = self._replica.store
        steps = policy_horizon.held([(hold.revision, hold.range.low, hold.range.high) for hold in holds])
        starts: dict[bytes, int] = {}
        room = TOPICS_MAX - len(store.horizon.topics)
        budget = store.background_budget()
        for prefix in strays[:TOPICS_MAX]:
            if prefix not in store.horizon.topics:
                room -= 1
                if room < 0:
                    continue
            needed = [hold.revision for hold in holds if wants(hold.subscription, prefix)]
            starts[prefix] = min([policy_horizon.at(prefix), *needed])
            await budget.pause_if_spent()
        return steps.raised(Horizon(topics=starts))

    async def _record_gaps(self, progresses: list[Progress], allowed: Horizon, target: Horizon) -> None:
        """Record the gaps, and let idle subscriptions skip the revisions that the policy wants to prune."""
        new_horizon = allowed.raised(self._replica.store.horizon)
        intact = []
        losing_queues = []
        for progress in progresses:
            if progress.first_needed < first_kept_revision(new_horizon, progress.subscription):
                losing_queues.append(SUBSCRIPTION_QUEUE + progress.subscription.name)
            else:
                intact.append(progress)
        # These lose even the messages on which their consumers are working, which the first reading has spared.
        losing = await read_progress(
            self._replica, self._tasks, losing_queues, target, lookahead=LOOKAHEAD, floor=allowed
        )
        await record_checks(self._replica, intact + losing, new_horizon, target=target)

"""Retention for subscriptions: pruning keeps what they have not read, up to a limit, and beyond it records a gap.

    the policy's horizon --> what is unread? --> lower the horizon, down to a floor --> record the checks --> prune

The *horizon* is the revision at which the history begins. A *check* (state/topics/gaps.py) records whether a
subscription loses anything by a pruning, and enters the log before that pruning does. So a subscription whose offset is
behind the horizon normally has a check. It has none if an older version pruned, or if the subscription was moved back.
It is then checked when it is next read, from the traces that pruning leaves (unread.py).

A horizon may differ by key range. `a.raised(b)` has the later of the two revisions for each key, `a.held(holds)` is
lowered to spare the holds, and `a.highest(low, high)` is the latest revision among the keys [low, high). The horizons
here:

    store.horizon   where the history begins now
    due             how far the retention policy wants to prune
    floor           how far the history is pruned even if it is unread

A `source` is the stored definition of a subscription. Its `id` changes when the subscription is moved to another
offset.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, final

import structlog

from kvstore.common.key_ranges import range_bounds
from kvstore.common.offsets import END_OF_REVISION
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.slices import Budget
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import (
    CheckedSpan,
    Delivery,
    Gap,
    Subscription,
    SubscriptionCheck,
    TaskCommand,
    TasksChecked,
    TasksFeed,
)
from kvstore.server.replica import Replica
from kvstore.server.space.prefix_holds import Hold, PrefixHolds
from kvstore.server.space.unread import Search, may_hide_unread, oldest_dead_letter, queued, search_all
from kvstore.state.command import Op
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.tables.consumer_groups import next_revision
from kvstore.state.topics.gaps import message_revision, resume_revision
from kvstore.state.topics.offsets import offset_of, unregistered
from kvstore.state.topics.selection import may_read

log = structlog.get_logger(__name__)

# The search for unread changes looks this many revisions past the pruning point. Its result then stays valid for
# several prunings, so an idle subscription needs fewer log entries.
LOOKAHEAD: Final = 100_000
ITEMS_MAX: Final = 1000  # maximum number of checks and pruned messages per request

_NO_PRUNING: Final = Horizon()

CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: a subscription changed while it was being checked")


@final
@dataclass(slots=True)
class _Progress:
    """How far one subscription has read."""

    source: Subscription  # a copy of the ledger's subscription
    search: Search  # for the first change after the offset that the subscription would receive
    resume: int  # the revision at which reading would continue
    retained: int = 0  # the first revision that the retention policy keeps, ignoring topics' limits
    unread: int = 0  # the first revision after the offset that may have a wanted change
    pending: int = 0  # the lowest revision of a message that is unread, queued, or held back for a slow key
    needed: int = 0  # the lowest revision to keep: that of a pending message or a dead letter

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        """The keys [low, high) that the subscription reads. If `high` is None, the range has no end."""
        return self.search.low, self.search.high

    def resumes_before(self, horizon: Horizon) -> bool:
        return self.resume < horizon.highest(*self.bounds)

    def droppable(self, messages: list[tuple[int, Delivery]]) -> list[tuple[int, Delivery]]:
        """Return the messages that may be dropped.

        Messages that are assigned to consumers are exempt from topic limits. Otherwise, a lagging group might never
        finish a message.
        """
        return [
            (revision, delivery) for revision, delivery in messages if not delivery.holder or revision < self.retained
        ]


@final
class SubscriptionRetention:
    """Tells pruning what subscriptions still need, and records the gaps of those that lose changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._behind: set[str] = set()  # the queues of the subscriptions that wait for `catch_up`
        self._catching_up = asyncio.Lock()
        self.oldest = ""  # the subscription that held back the most history at the last pruning
        self.prefixes = PrefixHolds(replica.store)

    @property
    def _ledger(self) -> Ledger:
        return self._replica.tasks.ledger

    async def prepare(self, due: Horizon, floor: Horizon, prefix_bytes: int = 0) -> Horizon:
        """Return how far the history may be pruned, and record in the log which subscriptions lose changes as a result.

        `due` is how far the policy wants to prune. Unread changes can lower that, but not below `floor`, except for
        `prefix_bytes` of history under prefixes with a quota. If KvError is raised, nothing may be pruned.
        This also updates `oldest` and `prefixes`.
        """
        store = self._replica.store
        unregistered_offsets = await unregistered(store, self._ledger)
        examined_ids = {queue: source.id for queue, source in self._ledger.subscriptions.items()}
        examined = await self._examine(examined_ids, due.raised(store.horizon), LOOKAHEAD, floor)
        holds = [Hold(progress.needed, *progress.bounds, progress.source.name) for progress in examined]
        await self.prefixes.choose(holds, due, floor, prefix_bytes)

        # Older clients store only an offset, without registering a definition. Such a subscription has no known key
        # range, so keep the history of all keys from its offset on.
        for offset in unregistered_offsets:
            revision = next_revision(offset.place)
            if revision >= store.first_revision:  # otherwise the offset is already pruned
                holds.append(Hold(revision, low=b"", high=None, name=offset.name))
        holds += self._unexamined_holds(examined_ids)
        holds.sort(key=lambda hold: hold.revision)

        kept_by_prefix = set(self.prefixes.kept_holds())
        ordinary_holds = [hold.span for hold in holds if hold not in kept_by_prefix]
        down_to_floor = due.held(ordinary_holds).raised(floor)
        allowed = self.prefixes.lowered(down_to_floor, due)  # only the holds of prefixes may go below the floor
        blocking_names = (hold.name for hold in holds if hold.revision < due.highest(hold.low, hold.high))
        self.oldest = next(blocking_names, "")

        horizon = allowed.raised(store.horizon)
        if self._can_record:
            await self._record_checks(examined, due.raised(horizon), horizon)
        return allowed

    def _unexamined_holds(self, examined_ids: dict[str, int]) -> list[Hold]:
        """Keep everything after the offset of each subscription that was created or moved during the examination."""
        holds = []
        for queue, source in self._ledger.subscriptions.items():
            if examined_ids.get(queue) != source.id:
                revision = resume_revision(source, offset_of(self._replica.store, source))
                holds.append(Hold(revision, *range_bounds(source.key, source.range_end), source.name))
        return holds

    async def prepare_topics(self, starts: Horizon) -> None:
        """Before topic limits drop the messages before `starts`, record each subscription's gap. Raises KvError.

        Unread messages do not delay these limits.
        """
        sources = self._ledger.subscriptions
        horizon = starts.raised(self._replica.store.horizon)
        # `starts` gives revision 0 to every subscription that is not confined to one of its topics.
        queues = [queue for queue, source in sources.items() if _first_revision(starts, source)]
        examined = await self._examine(queues, horizon, lookahead=1)
        await self._record_checks(examined, due=horizon, horizon=horizon)

    async def prunable_topics(self) -> dict[bytes, int]:
        """Return, for each topic, the revision up to which its dropped messages can be pruned.

        Topics with nothing to prune are omitted. A subscription to several topics has a single offset and cannot skip
        the messages of just one topic, so pruning waits for such subscriptions.
        """
        store = self._replica.store
        budget = store.background_budget()
        starts = self._unpruned(store.horizon.topics, store.compact_revision)
        if not starts:
            return {}
        unregistered_revisions = [next_revision(offset.place) for offset in await unregistered(store, self._ledger)]

        # The loop also examines the subscriptions that are created or moved while it runs.
        seen: set[tuple[str, int]] = set()
        while True:
            unseen = [source for source in self._ledger.subscriptions.values() if (source.name, source.id) not in seen]
            if not unseen:
                break
            for source in unseen:
                seen.add((source.name, source.id))
                await self._lower_topic_starts(starts, source)
                await budget.pause_if_spent()

        needed = [revision for revision in unregistered_revisions if revision >= store.first_revision]
        return self._unpruned(starts, min([store.compact_revision, *needed]))

    def _unpruned(self, starts: dict[bytes, int], end: int) -> dict[bytes, int]:
        """Limit the topics' starts to the revision `end`, and leave out the topics that are already pruned that far."""
        pruned = self._replica.store.pruned
        limited = {topic: min(start, end) for topic, start in starts.items()}
        return {topic: start for topic, start in limited.items() if start > pruned.at(topic)}

    async def _lower_topic_starts(self, starts: dict[bytes, int], source: Subscription) -> None:
        """Lower the start of each topic that the subscription reads to the first revision that it needs."""
        topics = [topic for topic in starts if may_read(source, topic)]
        if not topics:
            return
        for progress in await self._examine([SUBSCRIPTION_QUEUE + source.name], due=_NO_PRUNING, lookahead=0):
            for topic in topics:
                starts[topic] = min(starts[topic], progress.needed)

    def is_behind(self, source: Subscription) -> bool:
        """Whether the revision at which the subscription would resume has been pruned."""
        store = self._replica.store
        first_kept = _first_revision(store.horizon, source)
        resumed = [resume_revision(source, offset_of(store, source)), *_deferred_revisions(source)]
        # Revision 0 stands for the start of the history, wherever that is, so it is never behind.
        return any(0 < revision < first_kept for revision in resumed)

    async def catch_up(self, queue: str) -> None:
        """Advance a subscription past pruned revisions, and record any gap. Raises KvError.

        Concurrent calls share one search.
        """
        self._behind.add(queue)
        async with self._catching_up:
            if queue in self._behind:  # otherwise another call has handled this queue while this call waited
                queues = self._behind
                self._behind = set()
                horizon = self._replica.store.horizon
                examined = await self._examine(queues, horizon, lookahead=1)
                if self._can_record:
                    await self._record_checks(examined, due=horizon, horizon=horizon)
                else:
                    await self._move_groups(examined, horizon)
        source = self._ledger.subscriptions.get(queue)
        if source is not None and self.is_behind(source):
            raise CHANGED.fresh()

    @property
    def _can_record(self) -> bool:
        """Whether the feature level allows recording gaps in the log."""
        return self._replica.store.feature_level >= schema.LEVEL_DELIVERY

    async def _move_groups(self, examined: Sequence[_Progress], horizon: Horizon) -> None:
        """Move lagging consumer groups to the start of the history. Used below LEVEL_DELIVERY.

        Those levels have no SubscriptionCheck, so a TasksFeed command moves the group. Any gap is then visible only in
        the list of groups.
        """
        for progress in examined:
            source = progress.source
            first_kept = horizon.highest(*progress.bounds)
            if progress.resume < first_kept:
                place = Place(revision=first_kept - 1, sub=END_OF_REVISION)
                feed = TasksFeed(queue=SUBSCRIPTION_QUEUE + source.name, id=source.id, after=source.place, place=place)
                if progress.unread < first_kept:
                    feed.missed_revision = first_kept
                    _log_gap(progress, first_kept)
                await self._replica.propose_one(Op.TASK, TaskCommand(feed=feed).SerializeToString())

    async def _examine(
        self, queues: Collection[str], due: Horizon, lookahead: int, floor: Horizon = _NO_PRUNING
    ) -> list[_Progress]:
        """Return how far each of these subscriptions has read, and which revisions it still needs.

        lookahead: how many revisions from `due` on are also searched for an unread change.
        floor: how far the history is about to be pruned even if it is unread.
        """
        store = self._replica.store
        pruned_anyway = floor.raised(store.horizon)
        latest_due = max([due.highest(), *due.topics.values()])
        budget = store.background_budget()
        search_end = min(latest_due + lookahead, store.current_revision + 1)

        examined: list[_Progress] = []
        for queue in sorted(queues):
            if queue in self._ledger.subscriptions:
                examined.append(self._initial_progress(self._ledger.subscriptions[queue]))
            await budget.pause_if_spent()

        searches = [progress.search for progress in examined if progress.resumes_before(due)]
        await search_all(store, searches, search_end)

        for progress in examined:
            first_kept = store.horizon.highest(*progress.bounds)
            progress.unread = self._first_unread(progress, due, search_end)
            without_topic_limits = Horizon(pruned_anyway.keys, pruned_anyway.revisions)
            progress.retained = without_topic_limits.highest(*progress.bounds)
            await self._examine_queue(progress, first_kept, budget)
            await budget.pause_if_spent()
        return examined

    def _initial_progress(self, stored_source: Subscription) -> _Progress:
        store = self._replica.store
        source = Subscription()
        source.CopyFrom(stored_source)
        offset = offset_of(store, source)
        # A subscription without a revision to resume at reads from the start of the history.
        resume = resume_revision(source, offset) or _first_revision(store.horizon, source)
        return _Progress(source, Search.of(source, offset, resume), resume)

    def _first_unread(self, progress: _Progress, due: Horizon, search_end: int) -> int:
        """Return the first revision that may have an unread change, after a search that went up to `search_end`."""
        store = self._replica.store
        if not progress.resumes_before(due):
            return progress.resume  # there was no search
        unread = search_end
        if progress.search.match:
            unread, _ = schema.split_event(progress.search.match)
        if not progress.resumes_before(store.horizon):
            return unread

        # Changes before the one that was found may have been pruned.
        first_kept = store.horizon.highest(*progress.bounds)
        if unread < first_kept:
            return progress.resume
        is_at_horizon = progress.search.match and unread == first_kept
        if is_at_horizon and may_hide_unread(store, progress.search):
            return progress.resume
        return unread

    async def _examine_queue(self, progress: _Progress, first_kept: int, budget: Budget) -> None:
        """Set `progress.pending` and `progress.needed`.

        Messages move from the log to the queue and then to the dead letters. The three are read in that order, so that
        no message is missed.
        """
        store = self._replica.store
        name = progress.source.name
        progress.needed = progress.pending = min([progress.unread, *_deferred_revisions(progress.source)])
        queue = self._ledger.queues.get(SUBSCRIPTION_QUEUE + name)
        if queue is None:
            return

        if queue.row.waiting or queue.row.delayed or queue.running:
            messages = await self._messages(name, budget)
            for revision, _ in progress.droppable(messages):
                progress.pending = min(progress.pending, revision)
            for revision, _ in messages:
                progress.needed = min(progress.needed, revision)
        if queue.row.dead:
            progress.needed = await oldest_dead_letter(store, name, first_kept, progress.needed, budget)

    async def _messages(self, name: str, budget: Budget) -> list[tuple[int, Delivery]]:
        """Return the revision and the delivery of each message in the queue that is still to be delivered."""
        messages = []
        async for delivery in queued(self._replica.store, name, budget):
            if delivery.task.is_cancelled:
                continue
            revision = message_revision(delivery.item)
            if revision is not None:
                messages.append((revision, delivery))
        return messages

    async def _record_checks(self, examined: Sequence[_Progress], due: Horizon, horizon: Horizon) -> None:
        """Record in the log which changes each subscription loses, if any, by pruning to `horizon`. Raises KvError."""
        checks: list[SubscriptionCheck] = []
        for progress in examined:
            first_kept = horizon.highest(*progress.bounds)
            if progress.pending < first_kept:
                await self._record_gap(progress, first_kept)
            elif progress.resume < progress.unread and progress.resumes_before(due):
                # Nothing is lost: the revisions from `resume` up to `unread` have no change for this subscription.
                checks.append(_check_up_to(progress, progress.unread))
            if len(checks) == ITEMS_MAX:
                await self._propose(checks)
                checks = []
        if checks:
            await self._propose(checks)

    async def _record_gap(self, progress: _Progress, first_kept: int) -> None:
        """Record that a subscription loses its changes before `first_kept`, and remove them from its queue."""
        name = progress.source.name
        check = _check_up_to(progress, max(progress.unread, first_kept))
        check.gap.CopyFrom(Gap(first_revision=progress.pending, last_revision=first_kept - 1))
        messages = progress.droppable(await self._messages(name, self._replica.store.budget()))
        first_ids, *later_batches = _steps([delivery for revision, delivery in messages if revision < first_kept])
        check.pruned.extend(first_ids)
        await self._propose([check])
        _log_gap(progress, first_kept)
        for ids in later_batches:  # `gaps` counts the subscription's gaps, and the check above has added one
            await self._propose([SubscriptionCheck(queue=check.queue, id=check.id, gaps=check.gaps + 1, pruned=ids)])

    async def _propose(self, checks: list[SubscriptionCheck]) -> None:
        command = TaskCommand(checked=TasksChecked(checks=checks))
        await self._replica.propose_one(Op.TASK, command.SerializeToString())


def _steps(pruned: list[Delivery]) -> list[list[str]]:
    """Split the ids of pruned messages into requests, each of which removes at most about ITEMS_MAX messages.

    Removing a key's oldest message would deliver the next one, so a key's messages are removed newest first. The newer
    messages are at first only marked as cancelled, and are deleted together with the oldest. They therefore count
    towards the size of that request too.
    """
    # `order` identifies a message's key, and `is_behind` means that the message waits for an older one of that key.
    newer_by_key = Counter([delivery.order for delivery in pruned if delivery.is_behind])
    batches: list[list[str]] = [[]]
    batch_cost = 0
    for delivery in sorted(pruned, key=_removal_order):
        cost = 1 if delivery.is_behind else 1 + newer_by_key[delivery.order]
        if batch_cost and batch_cost + cost > ITEMS_MAX:
            batches.append([])
            batch_cost = 0
        batches[-1].append(delivery.item)
        batch_cost += cost
    return batches


def _removal_order(delivery: Delivery) -> tuple[bool, int]:
    is_oldest_of_key = not delivery.is_behind
    revision = message_revision(delivery.item) or 0
    return is_oldest_of_key, -revision


def _log_gap(progress: _Progress, first_kept: int) -> None:
    log.warning(
        "subscription missed changes that were pruned from history",
        subscription=progress.source.name,
        first_revision=progress.pending,
        last_revision=first_kept - 1,
    )


def _first_revision(horizon: Horizon, source: Subscription) -> int:
    """Return the revision from which `horizon` keeps the history of all keys of the subscription."""
    return horizon.highest(*range_bounds(source.key, source.range_end))


def _deferred_revisions(source: Subscription) -> list[int]:
    """Return the next revision of each slow key, whose messages are held back while the offset moves on."""
    return [next_revision(key.place) for key in source.deferred]


def _check_up_to(progress: _Progress, before: int) -> SubscriptionCheck:
    """Return a check that covers the revisions from the subscription's offset up to `before`."""
    source = progress.source
    checked = CheckedSpan(after=progress.search.offset, before_revision=before)
    return SubscriptionCheck(queue=SUBSCRIPTION_QUEUE + source.name, id=source.id, gaps=source.gaps, checked=checked)

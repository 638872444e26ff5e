"""Retention for subscriptions: pruning keeps what they have not read, up to a limit, and beyond it records a gap.

    the policy's horizon --> what is unread? --> lower the horizon, down to a floor --> record the checks --> prune

The *horizon* is the revision at which the history begins. A *check* (state/topics/gaps.py) records whether a
subscription loses anything by a pruning, and enters the log before that pruning does. So a subscription whose offset is
behind the horizon normally has a check. It has none if an older version pruned, or if the subscription was moved back.
It is then checked when it is next read, from the traces that pruning leaves (unread.py).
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

_NOTHING: Final = Horizon()

CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: a subscription changed while it was being checked")


@final
@dataclass(slots=True)
class _Progress:
    """How far one subscription has read."""

    source: Subscription  # a copy of the ledger's subscription
    search: Search
    resume: int  # the revision at which reading would continue
    retained: int = 0  # the first revision that the retention policy keeps, ignoring topics' limits
    unread: int = 0  # the first revision after the offset that may have a wanted change
    pending: int = 0  # the lowest revision of a message that is unread, queued, or held back for a slow key
    needed: int = 0  # the lowest revision to keep: that of a pending message or a dead letter

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        return self.search.low, self.search.high

    def droppable(self, messages: list[tuple[int, Delivery]]) -> list[tuple[int, Delivery]]:
        """Return the messages that may be dropped.

        Messages that are assigned to consumers are exempt from topic limits. Otherwise, a lagging group might never
        finish a message.
        """
        return [(revision, one) for revision, one in messages if not one.holder or revision < self.retained]


@final
class SubscriptionRetention:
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
        """
        store = self._replica.store
        strangers = await unregistered(store, self._ledger)
        ids = {queue: source.id for queue, source in self._ledger.sources.items()}
        found = await self._examine(ids, due.raised(store.horizon), LOOKAHEAD, floor)
        holds = [Hold(one.needed, *one.bounds, one.source.name) for one in found]
        await self.prefixes.choose(holds, due, floor, prefix_bytes)
        kept = {hold for found in self.prefixes.kept.values() for hold in found}
        # An unregistered subscription has no known key range, so keep the history of all keys from its offset on.
        # Offsets that are already pruned are ignored.
        offsets = [(next_revision(one.place), one.name) for one in strangers]
        holds += [Hold(revision, b"", None, name) for revision, name in offsets if revision >= store.first_revision]
        # A subscription that was created or moved meanwhile was not examined, so keep everything after its offset.
        for queue, source in self._ledger.sources.items():
            if ids.get(queue) != source.id:
                revision = resume_revision(source, offset_of(store, source))
                holds.append(Hold(revision, *range_bounds(source.key, source.range_end), source.name))
        holds.sort(key=lambda hold: hold.revision)
        allowed = self.prefixes.lowered(due.held([hold[:3] for hold in holds if hold not in kept]).raised(floor), due)
        self.oldest = next((name for revision, low, high, name in holds if revision < due.highest(low, high)), "")
        horizon = allowed.raised(store.horizon)
        if self._can_record:
            await self._record(found, due.raised(horizon), horizon)
        return allowed

    async def prepare_topics(self, starts: Horizon) -> None:
        """Before topic limits drop the messages before `starts`, record each subscription's gap. Raises KvError.

        Unread messages do not delay these limits.
        """
        sources = self._ledger.sources
        horizon = starts.raised(self._replica.store.horizon)
        queues = [queue for queue, one in sources.items() if starts.highest(*range_bounds(one.key, one.range_end))]
        await self._record(await self._examine(queues, horizon, 1), horizon, horizon)

    async def prunable_topics(self) -> dict[bytes, int]:
        """Return, for each topic, the revision up to which its dropped messages can be pruned.

        Topics with nothing to prune are omitted. A subscription to several topics has a single offset and cannot skip
        the messages of just one topic, so pruning waits for such subscriptions.
        """
        store = self._replica.store
        budget = self._replica.store.background_budget()

        def advanced(starts: dict[bytes, int], end: int) -> dict[bytes, int]:
            return {topic: min(at, end) for topic, at in starts.items() if min(at, end) > store.pruned.at(topic)}

        starts = advanced(store.horizon.topics, store.compact_revision)
        offsets = [next_revision(one.place) for one in await unregistered(store, self._ledger)] if starts else []
        # The (name, id) of each subscription examined so far. The loop also examines those that are created or moved
        # while it runs.
        seen: set[tuple[str, int]] = set()
        while starts and (sources := [one for one in self._ledger.sources.values() if (one.name, one.id) not in seen]):
            for source in sources:
                seen.add((source.name, source.id))
                if topics := [topic for topic in starts if may_read(source, topic)]:
                    for one in await self._examine([SUBSCRIPTION_QUEUE + source.name], Horizon(), 0):
                        starts |= {topic: min(starts[topic], one.needed) for topic in topics}
                await budget.pause_if_spent()
        return advanced(starts, min([store.compact_revision, *[at for at in offsets if at >= store.first_revision]]))

    def is_behind(self, source: Subscription) -> bool:
        """Whether the revision at which the subscription would resume has been pruned."""
        store = self._replica.store
        first = store.horizon.highest(*range_bounds(source.key, source.range_end))
        resumed = [resume_revision(source, offset_of(store, source)), *_deferred_revisions(source)]
        return any(0 < revision < first for revision in resumed)

    async def catch_up(self, queue: str) -> None:
        """Advance a subscription past pruned revisions, and record any gap. Raises KvError.

        Concurrent calls share one search.
        """
        self._behind.add(queue)
        async with self._catching_up:
            if queue in self._behind:
                queues = self._behind
                self._behind = set()
                horizon = self._replica.store.horizon
                found = await self._examine(queues, horizon, 1)
                if self._can_record:
                    await self._record(found, horizon, horizon)
                else:
                    await self._move_groups(found, horizon)
        source = self._ledger.sources.get(queue)
        if source is not None and self.is_behind(source):
            raise CHANGED.fresh()

    @property
    def _can_record(self) -> bool:
        """Whether the feature level allows recording gaps in the log."""
        return self._replica.store.feature_level >= schema.LEVEL_DELIVERY

    async def _move_groups(self, found: Sequence[_Progress], horizon: Horizon) -> None:
        """Move lagging consumer groups to the start of the history. Used below LEVEL_DELIVERY.

        Those levels have no SubscriptionCheck, so a TasksFeed command moves the group. Any gap is then visible only in
        the list of groups.
        """
        for one in found:
            source = one.source
            first = horizon.highest(*one.bounds)
            if one.resume < first:
                place = Place(revision=first - 1, sub=END_OF_REVISION)
                feed = TasksFeed(queue=SUBSCRIPTION_QUEUE + source.name, id=source.id, after=source.place, place=place)
                if one.unread < first:
                    feed.missed_revision = first
                    _log_gap(one, first)
                await self._replica.propose_one(Op.TASK, TaskCommand(feed=feed).SerializeToString())

    async def _examine(
        self, queues: Collection[str], due: Horizon, lookahead: int, floor: Horizon = _NOTHING
    ) -> list[_Progress]:
        """Return how far each of these subscriptions has read, and which revisions it still needs.

        floor: how far the history is about to be pruned even if it is unread.
        """
        store = self._replica.store
        forced = floor.raised(store.horizon)
        latest = max([due.highest(), *due.topics.values()])
        budget = store.background_budget()
        end = min(latest + lookahead, store.current_revision + 1)
        found: list[_Progress] = []
        for queue in sorted(queues):
            if queue in self._ledger.sources:
                found.append(self._begin(self._ledger.sources[queue]))
            await budget.pause_if_spent()
        await search_all(store, [one.search for one in found if one.resume < due.highest(*one.bounds)], end)
        for one in found:
            first = store.horizon.highest(*one.bounds)
            if one.resume < due.highest(*one.bounds):
                one.unread = schema.split_event(one.search.found)[0] if one.search.found else end
            else:
                one.unread = one.resume
            if one.resume < first and (one.unread < first or self._is_hidden(one)):
                one.unread = one.resume  # changes before the one that was found may have been pruned
            one.retained = Horizon(forced.keys, forced.revisions).highest(*one.bounds)
            await self._examine_queue(one, first, budget)
            await budget.pause_if_spent()
        return found

    def _begin(self, known: Subscription) -> _Progress:
        store = self._replica.store
        source = Subscription()
        source.CopyFrom(known)
        offset = offset_of(store, source)
        resume = resume_revision(source, offset) or store.horizon.highest(*range_bounds(source.key, source.range_end))
        return _Progress(source, Search.of(source, offset, resume), resume)

    def _is_hidden(self, one: _Progress) -> bool:
        store = self._replica.store
        is_at_horizon = one.search.found and one.unread == store.horizon.highest(*one.bounds)
        return bool(is_at_horizon) and may_hide_unread(store, one.search)

    async def _examine_queue(self, one: _Progress, first: int, budget: Budget) -> None:
        """Set `one.pending` and `one.needed`.

        Messages move from the log to the queue and then to the dead letters. The three are read in that order, so that
        no message is missed.
        """
        store = self._replica.store
        name = one.source.name
        one.needed = one.pending = min([one.unread, *_deferred_revisions(one.source)])
        queue = self._ledger.queues.get(SUBSCRIPTION_QUEUE + name)
        if queue is not None and (queue.row.waiting or queue.row.delayed or queue.running):
            messages = await self._messages(name, budget)
            one.pending = min([one.pending, *[revision for revision, _ in one.droppable(messages)]])
            one.needed = min([one.needed, *[revision for revision, _ in messages]])
        if queue is not None and queue.row.dead:
            one.needed = await oldest_dead_letter(store, name, first, one.needed, budget)

    async def _messages(self, name: str, budget: Budget) -> list[tuple[int, Delivery]]:
        """Return the revision and the delivery of each message in the queue that is still to be delivered."""
        return [
            (revision, delivery)
            async for delivery in queued(self._replica.store, name, budget)
            if not delivery.task.is_cancelled and (revision := message_revision(delivery.item)) is not None
        ]

    async def _record(self, found: Sequence[_Progress], due: Horizon, horizon: Horizon) -> None:
        """Record in the log which changes each subscription loses, if any, by pruning to `horizon`. Raises KvError."""
        checks: list[SubscriptionCheck] = []
        for one in found:
            first = horizon.highest(*one.bounds)
            if one.pending < first:
                await self._record_gap(one, first)
            elif one.resume < one.unread and one.resume < due.highest(*one.bounds):
                checks.append(_check(one, one.unread))
            if len(checks) == ITEMS_MAX:
                await self._propose(checks)
                checks = []
        if checks:
            await self._propose(checks)

    async def _record_gap(self, one: _Progress, first: int) -> None:
        name = one.source.name
        check = _check(one, max(one.unread, first))
        check.gap.CopyFrom(Gap(first_revision=one.pending, last_revision=first - 1))
        messages = one.droppable(await self._messages(name, self._replica.store.budget()))
        pruned, *later = _steps([delivery for revision, delivery in messages if revision < first])
        check.pruned.extend(pruned)
        await self._propose([check])
        _log_gap(one, first)
        for more in later:
            await self._propose([SubscriptionCheck(queue=check.queue, id=check.id, gaps=check.gaps + 1, pruned=more)])

    async def _propose(self, checks: list[SubscriptionCheck]) -> None:
        command = TaskCommand(checked=TasksChecked(checks=checks))
        await self._replica.propose_one(Op.TASK, command.SerializeToString())


def _steps(pruned: list[Delivery]) -> list[list[str]]:
    """Split the ids of pruned messages into requests, each of which removes at most about ITEMS_MAX messages.

    Removing a key's oldest message would deliver the next one, so a key's messages are removed newest first. The newer
    messages are at first only marked as cancelled, and are deleted together with the oldest. They therefore count
    towards the size of that request too.
    """
    behind = Counter([one.order for one in pruned if one.is_behind])
    steps: list[list[str]] = [[]]
    work = 0
    for one in sorted(pruned, key=lambda one: (not one.is_behind, -(message_revision(one.item) or 0))):
        cost = 1 if one.is_behind else 1 + behind[one.order]
        if work and work + cost > ITEMS_MAX:
            steps.append([])
            work = 0
        steps[-1].append(one.item)
        work += cost
    return steps


def _log_gap(one: _Progress, first: int) -> None:
    log.warning(
        "subscription missed changes that were pruned from history",
        subscription=one.source.name,
        first_revision=one.pending,
        last_revision=first - 1,
    )


def _deferred_revisions(source: Subscription) -> list[int]:
    return [next_revision(key.place) for key in source.deferred]


def _check(one: _Progress, before: int) -> SubscriptionCheck:
    source = one.source
    checked = CheckedSpan(after=one.search.offset, before_revision=before)
    return SubscriptionCheck(queue=SUBSCRIPTION_QUEUE + source.name, id=source.id, gaps=source.gaps, checked=checked)

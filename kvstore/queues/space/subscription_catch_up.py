"""Moves a subscription forward if the revision at which it would resume has already been pruned.

That happens if a seek has moved the subscription back, or if an older release has pruned the history. For example, a
subscription would resume at 100, and the history begins at 500. It continues at 500, and if it has missed a change, its
consumer is told of the *gap*.
"""

import asyncio
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.subscription_checks import record_checks
from kvstore.queues.space.subscription_progress import deferred_revisions, first_kept_revision, read_progress
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import resume_revision
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.store.replica import Replica

_HISTORY_START: Final = 0  # in place of a revision: wherever the history begins, which is never behind
_INCLUDE_FIRST_KEPT: Final = 1  # a lookahead of one revision, since a change there can reveal a pruned one

CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: a subscription changed while it was being checked")


@final
class SubscriptionCatchUp:
    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._queues_to_catch_up: set[str] = set()  # a subscription is identified by the name of its queue
        self._catching_up = asyncio.Lock()

    def is_behind(self, subscription: Subscription) -> bool:
        """Whether the revision at which the subscription would resume has been pruned."""
        store = self._replica.store
        first_kept = first_kept_revision(store.horizon, subscription)
        next_revisions = [resume_revision(subscription, offset_of(store, subscription))]
        next_revisions += deferred_revisions(subscription)  # slow keys have offsets of their own
        return any(revision < first_kept for revision in next_revisions if revision > _HISTORY_START)

    async def catch_up(self, queue: str) -> None:
        """Advance a subscription past pruned revisions, and record any gap. Raises KvError.

        Concurrent calls are served together, so that the history is read only once.
        """
        self._queues_to_catch_up.add(queue)
        async with self._catching_up:
            if queue in self._queues_to_catch_up:  # otherwise another call has handled this queue meanwhile
                await self._catch_up_all()
        subscription = self._tasks.ledger.subscriptions.get(queue)
        if subscription is not None and self.is_behind(subscription):
            # A seek or another pruning came in between, so the move was ignored or is outdated. The caller can retry.
            raise CHANGED.fresh()

    async def _catch_up_all(self) -> None:
        """Move all waiting subscriptions to the *horizon*, which is where the history begins.

        First search the store for changes that they have missed. Then propose a *check* for each: a log record with the
        revisions that it skips, and with its gap, if it has one.
        """
        queues = self._queues_to_catch_up
        self._queues_to_catch_up = set()
        horizon = self._replica.store.horizon
        progresses = await read_progress(self._replica, self._tasks, queues, horizon, lookahead=_INCLUDE_FIRST_KEPT)
        await record_checks(self._replica, progresses, horizon, target=horizon)

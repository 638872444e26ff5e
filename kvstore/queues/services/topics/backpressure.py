"""Suspends the dispatch to a consumer group to save space.

A message in a queue takes space of its own, while a message that stays in its topic does not. So dispatch is suspended

- in a nearly full store, unless the consumers have run out of messages;
- for a group that a quota applies to, while it has no consumers, or while dead letters exceed that quota.
"""

from typing import Final, final

import structlog

from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.quotas import first_exceeded_quota, limits_of
from kvstore.store.replica import Replica
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc.quotas import QuotaChanges

log = structlog.get_logger(__name__)

# In a nearly full store, dispatch to a queue stops once this many of its messages cannot be delivered yet.
UNDELIVERABLE_MAX: Final = 50


@final
class Backpressure:
    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        quota: Quota,
        queue_name: str,
        subscription_name: str,
        batch_bytes_max: int,
    ) -> None:
        self._replica = replica
        self._quota = quota
        self._ledger = tasks.ledger
        self._queue_name = queue_name
        self._subscription_name = subscription_name
        self._batch_bytes_max = batch_bytes_max
        self._was_over_quota = False

    def is_store_nearly_full(self) -> bool:
        """Whether the store is too full for the largest possible batch of messages."""
        return self._quota.is_crowded(self._batch_bytes_max)

    def poll_suspended(self, deferred_messages: int) -> bool:
        """Return whether dispatch is suspended, and log a warning if dead letters have begun to exceed a quota.

        deferred_messages: how many queued messages may belong to slow keys that the dispatcher has set aside.
        """
        if self.is_store_nearly_full() and not self._consumers_need_messages(deferred_messages):
            return True

        store = self._replica.store
        queue = self._ledger.queues.get(self._queue_name)
        if not store.quotas.prefixes or queue is None:
            return False
        limits = limits_of(QuotaChanges(store.quotas), self._queue_name)
        has_consumers = bool(queue.worker_count)
        if limits and not has_consumers:
            return True

        is_over_quota = first_exceeded_quota(self._ledger, limits) is not None
        if is_over_quota and not self._was_over_quota:
            log.warning(
                "dispatch waits because dead letters exceed their quota; retry or delete them, or raise the quota",
                subscription=self._subscription_name,
            )
        self._was_over_quota = is_over_quota
        return is_over_quota

    def _consumers_need_messages(self, deferred_messages: int) -> bool:
        queue = self._ledger.queues.get(self._queue_name)
        if queue is None or not queue.worker_count:
            return False
        counts = queue.row
        if counts.waiting:  # these messages are ready for the next free consumer
            return False

        # A message cannot be delivered yet if it is delayed until a retry, or is behind an earlier message of its key.
        # The messages of deferred keys are not counted, because one slow key must not stop the others.
        blocked = max(counts.behind - deferred_messages, 0)
        return blocked + counts.delayed < UNDELIVERABLE_MAX

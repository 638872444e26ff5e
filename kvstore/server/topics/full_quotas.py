"""Frees a quota that topic keys have filled. Otherwise a topic whose keys do not repeat would stay full for ever.

A program may also use a topic's keys as its current state, so the leader deletes as little as it can: only after the
quota has refused new keys of the topics that fill it, and only the oldest finished keys of the largest of them.
"""

import asyncio
from typing import Final

import structlog

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.server.replica import Replica
from kvstore.server.topics.message_keys import TopicKeys
from kvstore.server.topics.retention import SubscriptionRetention
from kvstore.state.prefix_quotas import FULL_SHARE

log = structlog.get_logger(__name__)

FREED_SHARE: Final = 0.25  # the fraction of a topic's finished keys that one round deletes
CHECK_SECONDS: Final = 1.0
REST: Final = 10  # minimum pause after a round, as a multiple of the round's duration


async def keep_freeing(replica: Replica, subscriptions: SubscriptionRetention) -> None:
    while True:
        start = replica.now()
        try:
            if replica.leads and replica.config.auto_compaction_at_quota:
                await free_full_quotas(replica, subscriptions)
            else:
                replica.store.quotas.refused_topics.clear()
        except KvError as error:
            log.warning("could not free the quota of a topic", reason=error.message)
        await asyncio.sleep(max(CHECK_SECONDS, REST * (replica.now() - start)))


async def free_full_quotas(replica: Replica, subscriptions: SubscriptionRetention) -> None:
    """Raises KvError."""
    refused = replica.store.quotas.refused_topics
    for prefix, topics in list(refused.items()):
        try:
            await _free(replica, subscriptions, prefix, sorted(topics))
        finally:
            refused.pop(prefix, None)  # only now, since refusals during the round are outdated


async def _free(replica: Replica, subscriptions: SubscriptionRetention, prefix: bytes, topics: list[bytes]) -> None:
    if (
        quota := replica.store.quotas.prefixes.get(prefix)
    ) is None or replica.store.feature_level < schema.LEVEL_TASK_INDEX:
        return
    lacks_keys = 0 < FULL_SHARE * quota.max_keys < quota.used_keys
    if not lacks_keys and not 0 < FULL_SHARE * quota.max_bytes < quota.used_bytes:
        return
    pending = {topic: first for topic in topics if topic and (first := await subscriptions.first_pending(topic))}
    sizes = await TopicKeys(replica, prefix=prefix).by_topic(count=lacks_keys) if pending else None
    used = quota.used_keys if lacks_keys else quota.used_bytes  # unlike `sizes`, this includes the ids of messages
    if not sizes or 2 * sum([sizes[one] for one in pending]) < used:
        return
    topic = max(pending, key=sizes.__getitem__)
    if sizes[topic] == max(sizes.values()):
        keys = TopicKeys(replica, prefix=max(topic, prefix), revision=pending[topic] - 1)
        if count := await keys.delete_oldest(int(FREED_SHARE * await keys.measure())):
            name = topic.decode(errors="replace")
            log.warning("deleted the oldest keys of a topic because its quota is full", topic=name, keys=count)

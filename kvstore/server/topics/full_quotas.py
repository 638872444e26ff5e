"""Frees a quota that topic keys have filled. Otherwise a topic whose keys do not repeat would stay full for ever.

A program may also use a topic's keys as its current state, so the leader deletes as little as it can: nothing until the
quota has refused a write, and then only the oldest keys of the largest topic, whose subscriptions have finished them.
"""

import asyncio
from typing import Final

import structlog

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.errors import KvError
from kvstore.server.replica import Replica
from kvstore.server.topics.message_keys import TopicKeys
from kvstore.server.topics.retention import SubscriptionRetention

log = structlog.get_logger(__name__)

FULL_SHARE: Final = 0.9  # keys are deleted above this fraction of a quota
FREED_SHARE: Final = 0.25  # the fraction of a topic's finished keys that one round deletes
CHECK_SECONDS: Final = 1.0
REST: Final = 10  # minimum pause after a round, as a multiple of the round's duration


async def keep_freeing(replica: Replica, subscriptions: SubscriptionRetention) -> None:
    while True:
        start = replica.now()
        try:
            if replica.leads and replica.config.auto_compaction_at_quota:
                await free_full_quotas(replica, subscriptions)
        except KvError as error:
            log.warning("could not free the quota of a topic", reason=error.message)
        await asyncio.sleep(max(CHECK_SECONDS, REST * (replica.now() - start)))


async def free_full_quotas(replica: Replica, subscriptions: SubscriptionRetention) -> None:
    """Raises KvError."""
    quotas = replica.store.quotas
    for prefix in [one for one, refusals in quotas.refusals.items() if refusals and one.startswith(TOPIC_KEYS)]:
        if (quota := quotas.prefixes.get(prefix)) is None:
            continue
        lacks_keys = 0 < FULL_SHARE * quota.max_keys < quota.used_keys
        if not lacks_keys and not 0 < FULL_SHARE * quota.max_bytes < quota.used_bytes:
            continue
        for topic, _ in (await TopicKeys(replica, prefix=prefix).by_topic(count=lacks_keys)).most_common(1):
            if first := await subscriptions.first_pending(topic):
                keys = TopicKeys(replica, prefix=max(topic, prefix), revision=first - 1)
                if count := await keys.delete_oldest(int(FREED_SHARE * await keys.measure())):
                    name = topic.decode(errors="replace")
                    log.warning("deleted the oldest keys of a topic because its quota is full", topic=name, keys=count)

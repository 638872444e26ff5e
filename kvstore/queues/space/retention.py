"""What may delete data: the retention policies, as one function without I/O from usage and policies to deletions.

    policy                      deletes                                  when
    the history's retention     compacted revisions                      they exceed its size or age
    a topic's limits            its oldest messages, and their keys      they exceed a limit
    max_finished_bytes          the results of the oldest tasks          a prefix's finished tasks exceed it
    auto-compaction-at-quota    old revisions, then the arguments of     the store is nearly full
                                tasks, then the oldest keys of topics

The cluster deletes nothing else, except what was given a lifetime: keys with a TTL or a lease, and finished tasks after
their `keep`. The plan says what goes and how much. jobs.py passes each part to the module that finds its rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.quota_pb2 import TopicLimits
from kvstore.queues.space.task_cuts import QueueUsage, cuts_for_limits
from kvstore.store.space.fullness import has_room, is_compaction_enough, recent_bytes, slack_bytes

# The two targets are shares of the store's quota.
# Finished tasks are pruned until the store has shrunk to this share.
TASK_TARGET_SHARE: Final = 0.7
# Topic keys are deleted until the store has shrunk to this share. It is lower than the target for tasks, because each
# round reads all topic keys and so should be rare.
TOPIC_TARGET_SHARE: Final = 0.6

TASK_AGE_MS_MIN: Final = 60_000  # younger tasks are not pruned, so that their results can be fetched


@dataclass(frozen=True, slots=True, kw_only=True)
class Policies:
    store_quota_bytes: int  # 0 if nothing may be reclaimed for it
    history: HistoryBudget
    topics: Sequence[TopicLimits] = ()
    max_finished_bytes: Mapping[bytes, int] = field(default_factory=dict)  # by a prefix of queues


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    live_bytes: int  # the current keys and all tasks, which no compaction reduces
    old_bytes: int = 0  # the revisions that a compaction would move to the history
    receipt_bytes: int = 0  # the responses that are kept for requests with an idempotency key
    has_alarm: bool = False  # whether NOSPACE is active because the store was full
    queues: Sequence[QueueUsage] = ()
    finished_bytes: Mapping[bytes, int] = field(default_factory=dict)  # by a prefix of queues

    @property
    def stored_bytes(self) -> int:
        return self.live_bytes + self.old_bytes + self.receipt_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Deletions:
    history: HistoryBudget  # prune the history down to this
    topics: Sequence[TopicLimits]  # drop the messages beyond these limits
    result_bytes: dict[str, int]  # by queue: prune this much of its oldest finished tasks, with their results
    task_bytes: int = 0  # prune this much of the finished tasks of any queues, but keep their results
    old_bytes_kept: int | None = None  # compact all but this much of the old revisions; None: do not compact
    # Delete this many bytes of topic keys, beginning with the keys whose messages are oldest.
    topic_key_bytes: int = 0
    # Leave at least this many bytes of topic keys, even if `topic_key_bytes` asks for more.
    topic_key_bytes_kept: int = 0


def plan(usage: Usage, policies: Policies) -> Deletions:
    """Return what the policies delete at this usage.

    Topic keys are the last resort, so the caller plans again after it has pruned the tasks.
    """
    result_bytes = cuts_for_limits(usage.queues, usage.finished_bytes, policies.max_finished_bytes)
    quota = policies.store_quota_bytes
    if not quota or has_room(usage.stored_bytes, quota):
        # The store needs no space, so only the limits that users have set apply.
        return Deletions(history=policies.history, topics=policies.topics, result_bytes=result_bytes)

    return Deletions(
        history=policies.history,
        topics=policies.topics,
        result_bytes=result_bytes,
        task_bytes=_task_bytes_to_free(usage, quota),
        old_bytes_kept=_old_bytes_kept(usage, quota),
        topic_key_bytes=_topic_key_bytes_to_free(usage, quota),
        topic_key_bytes_kept=slack_bytes(quota),
    )


def _old_bytes_kept(usage: Usage, quota: int) -> int | None:
    """Return how many bytes of old revisions a compaction should keep, or None for no compaction."""
    is_worthwhile = usage.has_alarm or usage.old_bytes > slack_bytes(quota)
    if not is_worthwhile:
        return None
    would_full_compaction_end_alarm = usage.has_alarm and has_room(usage.live_bytes, quota)
    if would_full_compaction_end_alarm and not is_compaction_enough(usage.live_bytes, quota):
        return 0  # the recent revisions alone would keep the alarm active
    return recent_bytes(usage.live_bytes, quota)


def _topic_key_bytes_to_free(usage: Usage, quota: int) -> int:
    """Return how many bytes of topic keys must go to make room in the store."""
    if is_compaction_enough(usage.live_bytes, quota):
        return 0
    return usage.live_bytes - int(TOPIC_TARGET_SHARE * quota)


def _size_after_compaction(usage: Usage, quota: int) -> int:
    """Return the store's size right after the planned compaction, including the receipts."""
    old_bytes_kept = _old_bytes_kept(usage, quota)
    if old_bytes_kept is None:
        return usage.stored_bytes
    return usage.stored_bytes - max(usage.old_bytes - old_bytes_kept, 0)


def _task_bytes_to_free(usage: Usage, quota: int) -> int:
    """Return how many bytes of finished tasks must go to make room in the store."""
    stored_bytes = _size_after_compaction(usage, quota)
    return 0 if has_room(stored_bytes, quota) else stored_bytes - int(TASK_TARGET_SHARE * quota)

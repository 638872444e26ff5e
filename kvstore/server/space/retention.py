"""What may delete data: the retention policies, as one function without I/O from usage and policies to deletions.

    policy                      deletes                                  when
    the history's retention     compacted revisions                      they exceed its size or age
    a topic's limits            its oldest messages, and their keys      they exceed a limit
    max_finished_bytes          the results of the oldest tasks          a quota's finished tasks exceed it
    auto-compaction-at-quota    old revisions, then results of tasks,    the store is nearly full
                                then the oldest keys of topics

The cluster deletes nothing else, except what was given a lifetime: keys with a TTL or a lease, and finished tasks after
their `keep`. The plan says what goes and how much. jobs.py passes each part to the module that finds its rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple, TypeVar

from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.quota_pb2 import TopicLimits

# The next four constants are shares of the store's quota.
# At this share or above, the store counts as nearly full.
HIGH_SHARE: Final = 0.8
# Finished tasks are pruned until the store has shrunk to this share.
TASK_TARGET_SHARE: Final = 0.7
# Topic keys are deleted until the store has shrunk to this share. It is lower than the target for tasks, because each
# round reads all topic keys and so should be rare.
TOPIC_TARGET_SHARE: Final = 0.6
# Above this, a large tenant's finished tasks are pruned even within the slack (see below). Otherwise they could hold
# the store at a size at which reserve.py refuses that tenant's new results.
CROWDED_SHARE: Final = 0.88
# The *slack* is 1/SLACK_PARTS of the quota. Old revisions, finished tasks and topic keys may each keep that much, since
# it is not worth reclaiming.
SLACK_PARTS: Final = 16
RECENT_SHARE: Final = 0.25  # the share of the free space in which a compaction keeps recent revisions for watchers
TASK_AGE_MS_MIN: Final = 60_000  # younger tasks are not pruned, so that their results can be fetched

Key = TypeVar("Key")


@dataclass(frozen=True, slots=True, kw_only=True)
class Policies:
    store_bytes: int  # the store's quota, or 0 if nothing may be reclaimed for it
    history: HistoryBudget
    topics: Sequence[TopicLimits] = ()
    finished_bytes: Mapping[bytes, int] = field(default_factory=dict)  # limits, by the prefix of a quota of queues


class QueueUsage(NamedTuple):
    name: str
    # The bytes that pruning the queue's finished tasks would free. Tasks that have their own `keep` are not pruned.
    prunable_bytes: int
    # Queues with the same tenant share one part of the store (tenants.py).
    tenant: bytes
    # The prefixes of the quotas that cover the queue.
    prefixes: Sequence[bytes] = ()
    # Whether the queue's tenant has a large part of the store (tenants.py).
    is_large: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    live_bytes: int  # the current keys and all tasks, which no compaction reduces
    old_bytes: int = 0  # the revisions that a compaction would move to the history
    receipt_bytes: int = 0
    has_alarm: bool = False  # whether this member has raised NOSPACE because its store was full
    queues: Sequence[QueueUsage] = ()
    finished_bytes: Mapping[bytes, int] = field(default_factory=dict)  # by the prefix of a quota of queues

    @property
    def stored_bytes(self) -> int:
        return self.live_bytes + self.old_bytes + self.receipt_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Deletions:
    history: HistoryBudget  # prune the history down to this
    topics: Sequence[TopicLimits]  # drop the messages beyond these limits
    task_bytes: dict[str, int]  # by queue: prune this much of its oldest finished tasks
    old_bytes_kept: int | None = None  # compact all but this much of the old revisions; None: do not compact
    # Delete this many bytes of topic keys, beginning with the keys whose messages are oldest.
    topic_key_bytes: int = 0
    # Leave at least this many bytes of topic keys, even if `topic_key_bytes` asks for more.
    topic_key_bytes_kept: int = 0


def plan(usage: Usage, policies: Policies) -> Deletions:
    """Return what the policies delete at this usage.

    Topic keys are the last resort, so the caller plans again after it has pruned the tasks.
    """
    task_bytes = _task_bytes_beyond_limits(usage, policies)
    quota = policies.store_bytes
    if not quota or usage.stored_bytes < HIGH_SHARE * quota:
        return Deletions(history=policies.history, topics=policies.topics, task_bytes=task_bytes)

    for queue, size in _task_bytes_to_free(usage, quota).items():
        task_bytes[queue] = max(size, task_bytes.get(queue, 0))
    return Deletions(
        history=policies.history,
        topics=policies.topics,
        task_bytes=task_bytes,
        old_bytes_kept=_old_bytes_kept(usage, quota),
        topic_key_bytes=_topic_key_bytes_to_free(usage, quota),
        topic_key_bytes_kept=quota // SLACK_PARTS,
    )


def _recent_bytes(usage: Usage, quota: int) -> int:
    """Return how many bytes of recent revisions a compaction leaves for watchers."""
    return int(RECENT_SHARE * max(quota - usage.live_bytes, 0))


def _is_compaction_enough(usage: Usage, quota: int) -> bool:
    return usage.live_bytes + _recent_bytes(usage, quota) < HIGH_SHARE * quota


def _old_bytes_kept(usage: Usage, quota: int) -> int | None:
    """Return how many bytes of old revisions a compaction should keep, or None if none is worthwhile."""
    if not usage.has_alarm and usage.old_bytes <= quota // SLACK_PARTS:
        return None
    can_disarm = usage.has_alarm and usage.live_bytes < HIGH_SHARE * quota
    if can_disarm and not _is_compaction_enough(usage, quota):
        return 0  # the recent revisions alone would keep the alarm active
    return _recent_bytes(usage, quota)


def _topic_key_bytes_to_free(usage: Usage, quota: int) -> int:
    """Return how many bytes of topic keys must go to make room in the store."""
    if _is_compaction_enough(usage, quota):
        return 0
    return usage.live_bytes - int(TOPIC_TARGET_SHARE * quota)


def _task_bytes_to_free(usage: Usage, quota: int) -> dict[str, int]:
    """Take space from the largest tenants, and within each tenant from its largest queues."""
    stored_bytes = usage.stored_bytes
    old_bytes_kept = _old_bytes_kept(usage, quota)
    if old_bytes_kept is not None:
        stored_bytes -= max(usage.old_bytes - old_bytes_kept, 0)
    if stored_bytes < HIGH_SHARE * quota:
        return {}

    tenants: dict[bytes, dict[str, int]] = {}  # tenant -> queue -> prunable bytes
    for queue in usage.queues:
        tenants.setdefault(queue.tenant, {})[queue.name] = queue.prunable_bytes
    sizes = {tenant: sum(queues.values()) for tenant, queues in tenants.items()}
    beyond_slack = sum(sizes.values()) - quota // SLACK_PARTS
    needed = min(stored_bytes - int(TASK_TARGET_SHARE * quota), beyond_slack)

    task_bytes: dict[str, int] = {}
    for tenant, share in shares(sizes, needed).items():
        task_bytes |= shares(tenants[tenant], share)

    is_crowded = usage.live_bytes > CROWDED_SHARE * quota
    is_only_slack_left = beyond_slack <= 0
    if is_crowded and is_only_slack_left:
        task_bytes |= {queue.name: queue.prunable_bytes for queue in usage.queues if queue.is_large}
    return task_bytes


def _task_bytes_beyond_limits(usage: Usage, policies: Policies) -> dict[str, int]:
    """Return the bytes to prune in each queue, so that every quota keeps to its `max_finished_bytes`."""
    queues_by_prefix: dict[bytes, dict[str, int]] = {}  # a quota's prefix -> queue -> prunable bytes
    for queue in usage.queues:
        for prefix in queue.prefixes:
            queues_by_prefix.setdefault(prefix, {})[queue.name] = queue.prunable_bytes

    task_bytes: dict[str, int] = {}
    # Inner prefixes come first. If a/b/ is 10 bytes over its limit and a/ is 15 over, then a/b/ gives up 10, which
    # also count for a/. Only the other 5 are taken from all queues under a/.
    for prefix in sorted(queues_by_prefix.keys() & policies.finished_bytes.keys(), reverse=True):
        planned = {name: task_bytes.get(name, 0) for name in queues_by_prefix[prefix]}
        sizes = {name: size - planned[name] for name, size in queues_by_prefix[prefix].items()}
        excess = usage.finished_bytes[prefix] - sum(planned.values()) - policies.finished_bytes[prefix]
        for name, size in shares(sizes, excess).items():
            task_bytes[name] = planned[name] + size
    return task_bytes


def shares(sizes: dict[Key, int], needed: int) -> dict[Key, int]:
    """Return how much each size gives up, if the largest are cut down to a common level until `needed` is free.

    For example, to free 6 from {a: 10, b: 6, c: 1}, the level is 5 and the result is {a: 5, b: 1}.
    """
    descending = sorted(sizes.values(), reverse=True)
    total = 0
    level = 0
    for count, (size, next_size) in enumerate(pairwise([*descending, 0]), start=1):
        total += size
        level = max((total - needed) // count, 0)  # the level if only the `count` largest are cut
        if level >= next_size:
            break
    return {key: size - level for key, size in sizes.items() if size > level}

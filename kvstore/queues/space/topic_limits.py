"""Enforces the limits of topics: the leader moves the start of a topic past its oldest messages.

A topic is a key prefix, its messages are the puts under it, and its *start* is the revision of its first message.

1. Delete the keys whose newest message is before the new start.
2. Record a *gap* for each subscription that loses unread messages, so that its consumer is told.
3. Move the start (`Horizon.topics`).

A new leader can repeat each step. The dropped messages leave the disk later (dropped_messages.py).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, final

from kvstore.common.queues.topics import topic_key
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.quota_pb2 import TopicLimits
from kvstore.queues.space.dropped_messages import record_topic_gaps
from kvstore.queues.space.tally import Tally
from kvstore.queues.space.topic_keys import TopicKeys
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.replica import Replica
from kvstore.store.space.policy_horizon import time_for_age_limits
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.records import last_time, newest_at, time_of

SAMPLES_PER_MAX_AGE: Final = 64  # so a sampled age is accurate to 1/64 of the limit
_KEEP_ALL: Final = 0  # a start before every revision


class _Sample(NamedTuple):
    time: int
    revision: int  # the newest revision at that time


@final
class _RevisionAges:
    """Remembers roughly when revisions were written, for one topic's age limit.

    Normally the history has the time of each revision. But a key's newest message outlives the pruning of the history,
    and its age is then known only from these samples.
    """

    def __init__(self) -> None:
        self._samples: list[_Sample] = []  # oldest first

    def add(self, sample: _Sample, interval: int) -> None:
        """Keep the sample if at least `interval` has passed since the previous one."""
        if not self._samples or sample.time >= self._samples[-1].time + interval:
            self._samples.append(sample)

    def pop_until(self, cutoff_time: int) -> int | None:
        """Forget the samples up to `cutoff_time`, and return the newest of their revisions, if there are any."""
        revision = None
        while self._samples and self._samples[0].time <= cutoff_time:
            revision = self._samples.pop(0).revision
        return revision


@final
class TopicLimiter:
    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._tally = Tally()  # the running totals of each topic's messages
        self._ages: dict[str, _RevisionAges] = {}  # by topic

    async def enforce(self, limits: Sequence[TopicLimits]) -> None:
        """Drop the messages that exceed their topic's limits. Raises KvError."""
        limits_by_prefix = {topic_key(limit.topic): limit for limit in limits}
        await self._track_topics(limits_by_prefix)

        starts: dict[bytes, int] = {}  # by a topic's prefix: its new first revision
        for prefix, limit in limits_by_prefix.items():
            start = self._sample_and_choose_start(prefix, limit)
            is_still_set = limit in self._replica.store.history.topics  # the limit may have changed during an `await`
            if is_still_set and self._frees_space(prefix, start):
                await self._delete_old_keys(prefix, start)
                starts[prefix] = start

        if starts:
            await record_topic_gaps(self._replica, self._tasks, Horizon(topics=starts))
            await self._move_starts(starts)

    async def _track_topics(self, limits_by_prefix: dict[bytes, TopicLimits]) -> None:
        """Count the new messages, and keep totals and ages for exactly these topics."""
        await self._tally.catch_up(self._replica.store)
        await self._tally.set_topics(self._replica.store, frozenset(limits_by_prefix))
        names = [limit.topic for limit in limits_by_prefix.values()]
        self._ages = {name: self._ages.get(name, _RevisionAges()) for name in names}

    async def _delete_old_keys(self, prefix: bytes, start: int) -> None:
        last_dropped = start - 1
        keys = TopicKeys(self._replica, prefix=prefix, revision=last_dropped)
        old_start = self._replica.store.horizon.topics.get(prefix, _KEEP_ALL)
        await keys.delete_all(old_start)  # the keys before the old start were deleted when it was set

    async def _move_starts(self, starts: dict[bytes, int]) -> None:
        new_horizon = Horizon(topics=starts)
        command = HistoryCommand(forget_by_key=new_horizon.encode())  # raises the store's horizon to the new one
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
        for prefix, start in starts.items():
            self._tally.of_topic(prefix).drop_before(schema.event_from(start))

    def _frees_space(self, prefix: bytes, start: int) -> bool:
        """Whether moving the topic's start to this revision would drop anything."""
        series = self._tally.of_topic(prefix)
        # This includes the pruning of the whole history, which may be ahead of the topic's own start.
        current_start = self._replica.store.horizon.highest(prefix, schema.after(prefix))
        # A deleted key's last value is pruned only after the topic's start has moved past the deletion.
        passes_deletion = current_start < series.last_deletion < start
        return passes_deletion or series.has_before(schema.event_from(start))

    def _sample_and_choose_start(self, prefix: bytes, limit: TopicLimits) -> int:
        """Return the revision at which the topic should begin, by the strictest of its limits."""
        by_size = self._tally.of_topic(prefix).first_to_keep(limit.max_messages, limit.max_bytes)
        if not limit.max_age_ms:
            return by_size

        max_age = limit.max_age_ms * MILLISECOND
        cutoff_time = time_for_age_limits(self._replica) - max_age
        by_history = self._start_by_history(cutoff_time)
        by_samples = self._advance_samples(self._ages[limit.topic], max_age, cutoff_time)
        return max(by_size, by_history, by_samples)

    def _start_by_history(self, cutoff_time: int) -> int:
        """Return the first revision after `cutoff_time`, according to the times in the history."""
        store = self._replica.store
        newest_expired = newest_at(store, cutoff_time)
        written_at = time_of(store, newest_expired)
        has_time = written_at > 0  # changes restored from a snapshot file have none
        is_expired = written_at <= cutoff_time  # if none is that old, `newest_at` has returned the oldest revision
        return newest_expired + 1 if has_time and is_expired else _KEEP_ALL

    def _advance_samples(self, ages: _RevisionAges, max_age: int, cutoff_time: int) -> int:
        """Take a new sample, drop the expired ones, and return the first revision after those."""
        store = self._replica.store
        ages.add(_Sample(last_time(store), store.current_revision), interval=max_age // SAMPLES_PER_MAX_AGE)
        newest_expired = ages.pop_until(cutoff_time)
        return _KEEP_ALL if newest_expired is None else newest_expired + 1

"""Enforces the limits of topics: the leader moves the start of a topic past its oldest messages.

    delete the keys that have only such messages --> record the subscriptions' gaps --> move the start

A new leader can repeat each step. The start applies at once to the readers of that one topic (`Horizon.topics`). The
messages leave the disk after a compaction, once no wider subscription needs them (history_pruning.py).
"""

from collections.abc import Sequence
from typing import NamedTuple, final

from kvstore.common.topics import topic_key
from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.records import last_time, newest_at, time_of
from kvstore.mvcc.history.retention import SLACK
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.quota_pb2 import TopicLimits
from kvstore.server.replica import Replica
from kvstore.server.space.history_pruning import HistoryPruner
from kvstore.server.space.tally import Series, Tally
from kvstore.server.space.topic_keys import TopicKeys
from kvstore.state.command import Op
from kvstore.state.tasks.timer_rows import MILLISECOND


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
    def __init__(self, replica: Replica, history: HistoryPruner) -> None:
        self._replica = replica
        self._history = history
        self._tally = Tally()  # the running totals of each topic's messages
        self._ages: dict[str, _RevisionAges] = {}  # by topic

    async def enforce(self, topics: Sequence[TopicLimits]) -> None:
        """Drop the messages that exceed their topic's limits. Raises KvError."""
        store = self._replica.store
        limits = {topic_key(limit.topic): limit for limit in topics}
        await self._tally.catch_up(store)
        await self._tally.set_topics(store, frozenset(limits))
        self._ages = {limit.topic: self._ages.get(limit.topic, _RevisionAges()) for limit in limits.values()}

        starts: dict[bytes, int] = {}  # by a topic's prefix: its new first revision
        for prefix, limit in limits.items():
            start = self._choose_start(self._messages_of(prefix), limit)
            is_still_set = limit in store.history.topics  # the limit may have changed during an `await`
            if is_still_set and self._frees_space(prefix, start):
                keys = TopicKeys(self._replica, prefix=prefix, revision=start - 1)
                await keys.delete_all(since=store.horizon.topics.get(prefix, 0))
                starts[prefix] = start

        if starts:
            horizon = Horizon(topics=starts)
            await self._history.subscriptions.record_topic_gaps(horizon)
            command = HistoryCommand(forget_by_key=horizon.encode())
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
        for prefix, start in starts.items():
            self._messages_of(prefix).drop_before(schema.event_from(start))

    def _messages_of(self, prefix: bytes) -> Series:
        """Return a topic's running totals. The tally's key is (counted prefix, topic), which are the same here."""
        return self._tally.series[prefix, prefix]

    def _frees_space(self, prefix: bytes, start: int) -> bool:
        """Whether moving the topic's start to this revision would drop anything."""
        series = self._messages_of(prefix)
        current_start = self._replica.store.horizon.highest(prefix, schema.after(prefix))
        # A deleted key's last value is pruned only after the topic's start has moved past the deletion.
        passes_deletion = current_start < series.last_deletion < start
        return passes_deletion or series.has_before(schema.event_from(start))

    def _choose_start(self, series: Series, limit: TopicLimits) -> int:
        """Return the revision at which the topic should begin, or 0 if no limit is reached. Updates the samples."""
        store = self._replica.store
        start = series.first_to_keep(limit.max_messages, limit.max_bytes)
        if not limit.max_age_ms:
            return start

        max_age = limit.max_age_ms * MILLISECOND
        cutoff_time = self._history.time_for_age_limits() - max_age
        expired_by_history = newest_at(store, cutoff_time)
        written_at = time_of(store, expired_by_history)
        has_time = written_at > 0  # changes restored from a snapshot file have none
        if has_time and written_at <= cutoff_time:
            start = max(start, expired_by_history + 1)

        ages = self._ages[limit.topic]
        interval = max_age // SLACK  # about SLACK samples cover the maximum age
        ages.add(_Sample(last_time(store), store.current_revision), interval)
        expired_by_samples = ages.pop_until(cutoff_time)
        if expired_by_samples is not None:
            start = max(start, expired_by_samples + 1)
        return start

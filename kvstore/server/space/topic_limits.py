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
class TopicLimiter:
    def __init__(self, replica: Replica, history: HistoryPruner) -> None:
        self._replica = replica
        self._history = history
        self._tally = Tally()
        self._samples: dict[str, list[_Sample]] = {}  # by topic, oldest first

    async def enforce(self, topics: Sequence[TopicLimits]) -> None:
        """Drop the messages that exceed their topic's limits. Raises KvError."""
        store = self._replica.store
        limits = {topic_key(limit.topic): limit for limit in topics}
        await self._tally.catch_up(store)
        await self._tally.set_topics(store, frozenset(limits))
        self._samples = {limit.topic: self._samples.get(limit.topic, []) for limit in limits.values()}

        starts: dict[bytes, int] = {}  # by a topic's prefix: its new first revision
        for prefix, limit in limits.items():
            start = self._start(self._messages_of(prefix), limit)
            is_still_set = limit in store.history.topics  # the limit may have changed during an `await`
            if is_still_set and self._frees_space(prefix, start):
                keys = TopicKeys(self._replica, prefix=prefix, revision=start - 1)
                await keys.delete_all(since=store.horizon.topics.get(prefix, 0))
                starts[prefix] = start

        if starts:
            horizon = Horizon(topics=starts)
            await self._history.subscriptions.prepare_topics(horizon)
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

    def _start(self, series: Series, limit: TopicLimits) -> int:
        """Return the revision at which the topic should begin, or 0 if no limit is reached. Updates the samples."""
        store = self._replica.store
        start = series.first_to_keep(limit.max_messages, limit.max_bytes)
        if limit.max_age_ms:
            cutoff_time = self._history.now() - limit.max_age_ms * MILLISECOND
            revision = newest_at(store, cutoff_time)
            if 0 < time_of(store, revision) <= cutoff_time:  # changes restored from a snapshot file have time 0
                start = max(start, revision + 1)
            start = max(start, self._advance_samples(limit, cutoff_time))
        return start

    def _advance_samples(self, limit: TopicLimits, cutoff_time: int) -> int:
        """Take a sample if one is due, and drop those up to `cutoff_time`. Return the revision after them, or 0.

        The samples tell the age of a message whose timestamp the history no longer has. That happens because a key's
        newest message outlives pruning.
        """
        store = self._replica.store
        samples = self._samples[limit.topic]
        interval = limit.max_age_ms * MILLISECOND // SLACK  # about SLACK samples cover the maximum age
        if not samples or last_time(store) >= samples[-1].time + interval:
            samples.append(_Sample(last_time(store), store.current_revision))

        start = 0
        while samples and samples[0].time <= cutoff_time:
            start = samples.pop(0).revision + 1
        return start

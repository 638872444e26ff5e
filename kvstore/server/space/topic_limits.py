"""Enforces the limits of topics: the leader moves the start of a topic past its oldest messages.

    delete the keys that have only such messages --> record the subscriptions' gaps --> move the start

A new leader can repeat each step. The start applies at once to the readers of that one topic (`Horizon.topics`). The
messages leave the disk after a compaction, once no wider subscription needs them (history_pruning.py).
"""

from collections.abc import Sequence
from typing import final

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


@final
class TopicLimiter:
    def __init__(self, replica: Replica, history: HistoryPruner) -> None:
        self._replica = replica
        self._history = history
        self._tally = Tally()
        # Samples of (time, newest revision at that time), by topic.
        self._times: dict[str, list[tuple[int, int]]] = {}

    async def enforce(self, topics: Sequence[TopicLimits]) -> None:
        """Drop the messages that exceed their topic's limits. Raises KvError."""
        store = self._replica.store
        limits = {topic_key(limit.topic): limit for limit in topics}
        await self._tally.catch_up(store)
        await self._tally.set_topics(store, frozenset(limits))
        self._times = {one.topic: self._times.get(one.topic, []) for one in limits.values()}
        starts: dict[bytes, int] = {}
        for prefix, limit in limits.items():
            series = self._tally.series[prefix, prefix]
            start = self._start(series, limit)
            # A deleted key's last value is pruned only after the topic's start has moved past the deletion.
            frees_keys = store.horizon.highest(prefix, schema.after(prefix)) < series.last_deletion < start
            if limit in store.history.topics and (frees_keys or series.has_before(schema.event_from(start))):
                keys = TopicKeys(self._replica, prefix=prefix, revision=start - 1)
                await keys.delete_all(since=store.horizon.topics.get(prefix, 0))
                starts[prefix] = start
        if starts:
            horizon = Horizon(topics=starts)
            await self._history.subscriptions.prepare_topics(horizon)
            command = HistoryCommand(forget_by_key=horizon.encode())
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
        for prefix, start in starts.items():
            self._tally.series[prefix, prefix].drop_before(schema.event_from(start))

    def _start(self, series: Series, limit: TopicLimits) -> int:
        """Return the revision at which the topic should begin."""
        store = self._replica.store
        start = series.first_to_keep(limit.max_messages, limit.max_bytes)
        if limit.max_age_ms:
            oldest = self._history.now() - limit.max_age_ms * MILLISECOND
            revision = newest_at(store, oldest)
            if 0 < time_of(store, revision) <= oldest:  # changes restored from a snapshot file have time 0
                start = max(start, revision + 1)
            start = max(start, self._remembered_start(limit, oldest))
        return start

    def _remembered_start(self, limit: TopicLimits, oldest: int) -> int:
        """Return the start revision that the topic's age limit requires, based on the samples in `_times`.

        The history may no longer have a message's timestamp, because a key's newest message outlives pruning.
        """
        store = self._replica.store
        times = self._times[limit.topic]
        start = 0
        if not times or last_time(store) >= times[-1][0] + limit.max_age_ms * MILLISECOND // SLACK:
            times.append((last_time(store), store.current_revision))
        while times and times[0][0] <= oldest:
            start = times.pop(0)[1] + 1
        return start

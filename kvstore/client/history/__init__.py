"""Reading the history: past changes and past states, including those before the compact revision.

    yesterday = await client.state_at("config/", prefix=True, time=datetime.now(UTC) - timedelta(days=1))
    async for kv in yesterday: ...
    async for difference in await client.diff("config/", prefix=True, from_revision=yesterday.revision): ...

etcd does not have these calls. A time is a timezone-aware datetime or Unix time in nanoseconds. If a stream breaks, it
resumes on another member after the last item.
"""

from kvstore.client.history.following import CaughtUp, follow_lists
from kvstore.client.history.history_calls import HistoryCalls, Time, nanoseconds
from kvstore.client.history.retention import HistoryRetention, KeptHistory
from kvstore.client.history.states import Difference, Differences, Past, PastKeys

__all__ = [
    "CaughtUp",
    "Difference",
    "Differences",
    "HistoryCalls",
    "HistoryRetention",
    "KeptHistory",
    "Past",
    "PastKeys",
    "Time",
    "follow_lists",
    "nanoseconds",
]

"""Automatic compaction: removes history older than a period, or all but the newest revisions (etcd's v3compactor).

    periodic   samples the revision at least ten times an hour, and compacts to the one that was newest a period ago
    revision   every five minutes compacts to the newest revision minus the number to keep

A policy's `tick` gets the monotonic time and the newest revision, and returns the revision to compact to, or 0. `done`
reports that this compaction has succeeded. All members take samples, so that a new leader has them too. Only the leader
proposes, and what it proposes is an ordinary compaction. It is off by default; `compact_down_to` serves a nearly full
store (retention.py).
"""

from bisect import bisect_left
from collections import deque
from typing import Final, final

import structlog

from kvstore.auth.table import ROOT
from kvstore.errors import COMPACTED, KvError
from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.settings.config import ServerConfig
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.live import NO_MARK, mark_at

log = structlog.get_logger(__name__)

HOUR: Final = 3600.0
SAMPLES: Final = 10  # samples per period, or per hour if that is shorter
REVISION_SECONDS: Final = 300.0  # the interval between two ticks in the mode `revision`
NOTHING_DUE: Final = 0  # what `tick` returns in place of a revision


@final
class Periodic:
    """The policy that keeps the revisions of the last `period` seconds."""

    def __init__(self, period: float, now: float) -> None:
        self.seconds = min(period, HOUR) / SAMPLES  # the interval between two ticks
        self._period = period
        # The revision at each tick. Once the deque is full, its oldest sample is one period old.
        self._samples: deque[int] = deque(maxlen=round(period / self.seconds) + 1)
        self._compacted_revision = 0
        self._due_at = now + period

    def tick(self, now: float, revision: int) -> int:
        due = NOTHING_DUE
        if self._samples and now >= self._due_at:
            due = self._samples[0]
        self._samples.append(revision)
        return due if due != self._compacted_revision else NOTHING_DUE

    def done(self, now: float, revision: int) -> None:
        self._compacted_revision = revision
        self._due_at = now + min(self._period, HOUR)


@final
class Newest:
    """The policy that keeps a fixed number of the newest revisions."""

    def __init__(self, revisions: int) -> None:
        self.seconds = REVISION_SECONDS
        self._revisions = revisions
        self._compacted_revision = 0

    def tick(self, now: float, revision: int) -> int:
        due = revision - self._revisions
        if due <= 0 or due == self._compacted_revision:
            return NOTHING_DUE
        return due

    def done(self, now: float, revision: int) -> None:
        self._compacted_revision = revision


Policy = Periodic | Newest


def policy(config: ServerConfig, now: float) -> Policy | None:
    """Return the configured policy, or None if automatic compaction is off."""
    if not config.auto_compaction_retention:
        return None
    if config.auto_compaction_mode == "revision":
        return Newest(int(config.auto_compaction_retention))
    return Periodic(config.auto_compaction_retention, now)


async def compact_if_due(replica: Replica, schedule: Policy) -> None:
    """Take a sample, and compact if the policy says so. Raises KvError."""
    began = replica.now()
    revision = schedule.tick(began, replica.store.current_revision)
    if revision != NOTHING_DUE and replica.leads:
        await _compact(replica, revision)
        schedule.done(replica.now(), revision)
        log.info("automatic compaction", revision=revision, took_seconds=round(replica.now() - began, 6))


async def compact_down_to(replica: Replica, size: int) -> None:
    """Compact so that at most `size` bytes of old revisions are left, counting deleted keys. Raises KvError."""
    store = replica.store
    revisions = range(store.compact_revision + 1, store.current_revision + 1)
    # The old revisions are everything that has not been compacted, except for the current keys.
    old_bytes = store.live.total - store.live.keys
    if not revisions or old_bytes <= size:
        return

    def is_enough(revision: int) -> bool:
        """Whether a compaction to this revision would leave at most `size` bytes of old revisions."""
        # A mark records two sizes as of a revision: that of the current keys, and that of all writes so far.
        mark = mark_at(store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
        if mark == NO_MARK:
            return False
        key_bytes_then, written_then = mark
        written_since = store.live.written - written_then
        old_bytes_left = key_bytes_then + written_since - store.live.keys
        return old_bytes_left <= size

    # Find the first revision that frees enough, or else take the newest.
    position = bisect_left(revisions, True, hi=len(revisions) - 1, key=is_enough)
    revision = revisions[position]
    await _compact(replica, revision)
    log.info("compacted because the quota is nearly reached", revision=revision)


async def _compact(replica: Replica, revision: int) -> None:
    try:
        # Propose as the user root, which exists whenever authentication is on.
        await replica.propose_one(Op.COMPACTION, CompactionRequest(revision=revision).SerializeToString(), ROOT)
    except KvError as error:
        if error != COMPACTED:  # a client or another member may have compacted first
            raise

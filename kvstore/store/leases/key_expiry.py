"""The leader proposes the deletion of expired keys, and of the rows of cancelled TTLs.

No request waits for the deletion, because requests already treat an expired key as absent. So while clients write, the
proposals are kept small, and write latency stays the same however many keys expire at once. Each proposal may delete
one extra key for each TTL created since the previous proposal, so the deletions keep up with any write rate.

Each TTL has a *deadline row*, and these rows sort by time. A TTL is *cancelled* if its key was deleted or no longer has
a TTL; its row then stays behind.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final, final

from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.store.periodic import Changes, Pause
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.expiry import EXPIRED_KEYS_MAX
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.ttls import NEVER, deadline_row, split_deadline

NS_PER_SECOND: Final = 1_000_000_000

# All durations below are in seconds.
WAIT_MIN: Final = 0.02  # the shortest wait for the next deadline, so that one log entry can delete several keys
WAIT_MAX: Final = 0.1  # the longest wait after a change, since a new TTL may be due earlier
DISTANT: Final = 2  # a deadline that is further away is distant
QUIET_WAIT: Final = 1.0  # the longest wait for a distant deadline, since the log time may run fast or jump
RETRY_DELAY: Final = 1.0  # the pause after a failed proposal

# While expired keys are left, a proposal for *_KEYS of them is made every *_INTERVAL.
BUSY_KEYS: Final = 48  # deleting them delays each write in flight by 0.5 ms
BUSY_INTERVAL: Final = 0.02  # long enough that most log entries have no deletion
IDLE_KEYS: Final = 128
IDLE_INTERVAL: Final = 0.004
IDLE_AFTER: Final = 0.1  # the cluster counts as idle after this long without another request

# A sweep looks for cancelled TTLs in small steps.
SWEEP_INTERVAL: Final = 60.0
SWEEP_KEYS: Final = 128  # the most keys that one step reads
SWEEP_BYTES: Final = 64 << 10  # the most bytes that one step reads
SWEEP_STEP_INTERVAL: Final = 0.1
SWEEP_FAST_STEP_INTERVAL: Final = 0.02  # after a step that has found many cancelled TTLs
SWEEP_HORIZON: Final = 600  # TTLs that are due sooner are skipped, since their rows are removed at the deadline anyway


@final
class _Load:
    """Notices whether other requests are applied between two proposals of deletions."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._requests_applied = 0  # as of the last sample
        self._busy_at = 0.0  # when another request was last noticed

    def sample(self, now: float) -> None:
        """Call this once before each proposal."""
        # `seen` has the sequence number of each member's last applied request, so the sum grows with every request.
        requests_applied = sum([sequence for _, sequence in self._replica.store.seen.values()])
        is_only_own_proposal = requests_applied == self._requests_applied + 1
        if not is_only_own_proposal:
            self._busy_at = now
        self._requests_applied = requests_applied

    def is_busy(self, now: float) -> bool:
        return now < self._busy_at + IDLE_AFTER


@final
class KeyExpiry:
    """Every member runs `run` and `run_sweeps`, but they act only while it leads."""

    def __init__(self, replica: Replica, knows_time: Callable[[], bool], changes: Changes | None = None) -> None:
        """knows_time: returns False until a leader that has just started has learnt the cluster's time."""
        self._replica = replica
        self._store = replica.store
        self._knows_time = knows_time
        self._pause = Pause(changes)
        self._load = _Load(replica)
        self._ttls_created = 0  # the store's count of created TTLs, as of the last proposal

    def _is_in_charge(self) -> bool:
        return self._store.deadlines.is_used and self._replica.leads and self._knows_time()

    async def _propose(self, request: KeysExpiry) -> bool:
        """Propose deletions, and return whether they were applied. If not, a later round finds the rows again."""
        try:
            await self._replica.propose_one(Op.KEYS_EXPIRY, request.SerializeToString())
        except KvError:
            await asyncio.sleep(RETRY_DELAY)
            return False
        return True

    # Expired keys

    async def run(self) -> None:
        while True:
            wait = self._seconds_until_due()
            if wait <= 0:
                await self._delete_due()
            if wait == math.inf:
                await self._pause.wait(WAIT_MAX, math.inf)
            elif wait > DISTANT:
                await self._pause.wait(WAIT_MAX, QUIET_WAIT)
            else:
                await asyncio.sleep(min(max(wait, WAIT_MIN), WAIT_MAX))

    def _seconds_until_due(self) -> float:
        if not self._store.deadlines.is_used or not self._replica.leads:
            return math.inf
        if not self._knows_time():
            return WAIT_MAX
        log_time_ns = self._replica.log_time()
        deadline_ns = self._store.deadlines.earliest(log_time_ns + DISTANT * NS_PER_SECOND)
        return (deadline_ns - log_time_ns) / NS_PER_SECOND

    async def _delete_due(self) -> None:
        self._ttls_created = self._store.deadlines.created
        while self._is_in_charge():
            proposed_at = self._replica.now()
            is_applied = await self._propose(KeysExpiry(limit=self._next_limit()))
            if not is_applied or not self._has_expired_keys():
                return
            interval = BUSY_INTERVAL if self._load.is_busy(proposed_at) else IDLE_INTERVAL
            await asyncio.sleep(max(proposed_at + interval - self._replica.now(), 0))

    def _has_expired_keys(self) -> bool:
        entry_time_ns = self._store.last_entry_time
        deadline_ns = self._store.deadlines.earliest(entry_time_ns)
        return deadline_ns <= entry_time_ns

    def _next_limit(self) -> int:
        """Return how many keys the next proposal may delete. Call this once for each proposal."""
        now = self._replica.now()
        self._load.sample(now)
        keys = BUSY_KEYS if self._load.is_busy(now) else IDLE_KEYS

        new_ttls = max(self._store.deadlines.created - self._ttls_created, 0)
        self._ttls_created = self._store.deadlines.created
        return min(keys + new_ttls, EXPIRED_KEYS_MAX)

    # Cancelled TTLs

    async def run_sweeps(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL)
            await self.sweep()

    async def sweep(self) -> None:
        """Remove the rows of cancelled TTLs with distant deadlines. They would count towards the quota until then."""
        next_row = deadline_row(self._replica.log_time() + SWEEP_HORIZON * NS_PER_SECOND)
        while next_row and self._is_in_charge():
            cancelled, next_row = self._find_cancelled(next_row)
            if cancelled:
                await self._propose(KeysExpiry(limit=len(cancelled), cancelled=cancelled))
            has_many = len(cancelled) > SWEEP_KEYS // 2
            await asyncio.sleep(SWEEP_FAST_STEP_INTERVAL if has_many else SWEEP_STEP_INTERVAL)

    def _find_cancelled(self, first: bytes) -> tuple[list[bytes], bytes]:
        """Scan some deadline rows, starting at the row `first`.

        Returns the keys whose TTL was cancelled, and the row at which to continue (b"" at the end).
        """
        store = self._store
        size = 0
        next_row = b""
        cancelled = []
        for row in store.scan(first, schema.after(schema.DEADLINE)).keys(SWEEP_KEYS):
            _, key = split_deadline(row)
            next_row = row + b"\0"  # the smallest row after this one
            kv = store.get_latest(key)
            if kv is None or store.deadline_of(key, kv) == NEVER:
                cancelled.append(key)
            size += len(kv or key)  # the bytes that were read; `kv` is None for a deleted key
            if size > SWEEP_BYTES:
                break
        return cancelled, next_row

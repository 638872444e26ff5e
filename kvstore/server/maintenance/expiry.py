"""The leader proposes the deletion of expired keys, and of the rows of cancelled TTLs.

No request waits for the deletion, because requests already treat an expired key as absent. So while clients write, the
proposals are kept small, and write latency stays the same however many keys expire at once. Each proposal may delete
one extra key for each TTL created since the previous proposal, so the deletions keep up with any write rate.

Each TTL has a *deadline row*, and these rows sort by time. A TTL is *cancelled* if its key was deleted or no longer has
a TTL; its row then stays behind.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.ttls import NEVER, deadline_row, split_deadline
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.expiry import EXPIRED_KEYS_MAX

SECOND: Final = 1_000_000_000
POLL_SECONDS: Final = 0.1
# Minimum time between proposals when there is no backlog, so that one log entry can delete several keys.
GATHER_SECONDS: Final = 0.02
REFUSED_SECONDS: Final = 1.0  # the pause after a failed proposal
BUSY_KEYS: Final = 48  # keys per proposal under load; deleting them delays each write in flight by 0.5 ms
# The time between proposals under load. It is long enough that most log entries contain no deletion, and so can be
# applied on the fast path.
BUSY_SECONDS: Final = 0.02
IDLE_KEYS: Final = 128  # keys per proposal on an idle cluster
IDLE_SECONDS: Final = 0.1  # the cluster counts as idle after this long without another request
BATCH_SECONDS: Final = 0.004  # minimum time between proposals on an idle cluster

SWEEP_KEYS: Final = 128
SWEEP_BYTES: Final = 64 << 10
SWEEP_SECONDS: Final = 0.1  # the pause between two steps of a sweep for cancelled TTLs
SWEEP_REST_SECONDS: Final = 60.0  # the pause between two sweeps
# A sweep skips TTLs that are due sooner than this, since their rows are removed at the deadline anyway.
SWEEP_AFTER_NS: Final = 600 * SECOND


@final
class KeyExpiry:
    def __init__(self, replica: Replica, knows_time: Callable[[], bool]) -> None:
        self._replica = replica
        self._store = replica.store
        self._knows_time = knows_time
        # Counters as of the last proposal: TTLs created, and requests applied.
        self._ttls_created = self._requests_applied = 0
        self._busy_at = 0.0  # when another request was last noticed

    def _is_in_charge(self) -> bool:
        return self._store.deadlines.is_used and self._replica.leads and self._knows_time()

    def _seconds_until_due(self) -> float:
        if not self._is_in_charge():
            return POLL_SECONDS
        now = self._replica.log_time()
        return min((self._store.deadlines.earliest(now) - now) / SECOND, POLL_SECONDS)

    async def run(self) -> None:
        while True:
            wait = self._seconds_until_due()
            if wait <= 0:
                await self._delete_due()
            await asyncio.sleep(max(wait, GATHER_SECONDS))

    async def _delete_due(self) -> None:
        store = self._store
        now = self._replica.now
        self._ttls_created = store.deadlines.created
        while self._is_in_charge():
            began = now()
            if not await self._propose(KeysExpiry(limit=self._next_limit())):
                return
            if store.deadlines.earliest(store.last_entry_time) > store.last_entry_time:
                return  # no expired key is left
            interval = BUSY_SECONDS if self._is_busy(began) else BATCH_SECONDS
            await asyncio.sleep(max(began + interval - now(), 0))

    def _is_busy(self, now: float) -> bool:
        return now < self._busy_at + IDLE_SECONDS

    def _next_limit(self) -> int:
        """Note the load since the last proposal, and return how many keys the next one may delete."""
        now = self._replica.now()
        created = self._store.deadlines.created
        # `seen` has the sequence number of each member's last applied request, so the sum grows with every request.
        requests = sum([sequence for _, sequence in self._store.seen.values()])
        if requests != self._requests_applied + 1:  # a request other than our own last proposal was applied
            self._busy_at = now

        keys = BUSY_KEYS if self._is_busy(now) else IDLE_KEYS
        keys += max(created - self._ttls_created, 0)
        self._requests_applied = requests
        self._ttls_created = created
        return min(keys, EXPIRED_KEYS_MAX)

    async def _propose(self, request: KeysExpiry) -> bool:
        """Propose deletions, and return whether they were applied. If not, a later round finds the rows again."""
        try:
            await self._replica.propose_one(Op.KEYS_EXPIRY, request.SerializeToString())
        except KvError:
            await asyncio.sleep(REFUSED_SECONDS)
            return False
        return True

    async def run_sweeps(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_REST_SECONDS)
            await self.sweep()

    async def sweep(self) -> None:
        """Remove the rows of cancelled TTLs with distant deadlines. They would count towards the quota until then."""
        next_row = deadline_row(self._replica.log_time() + SWEEP_AFTER_NS)
        while next_row and self._is_in_charge():
            cancelled, next_row = self._find_cancelled(next_row)
            if cancelled:
                await self._propose(KeysExpiry(limit=len(cancelled), cancelled=cancelled))
            has_many = len(cancelled) > SWEEP_KEYS // 2
            await asyncio.sleep(GATHER_SECONDS if has_many else SWEEP_SECONDS)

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

"""Counts failed attempts for an ordered subscription's changes, including attempts that crash the process.

If the subscription has `retries`, a key stores the counts and an "active" flag. If a new subscriber finds the flag
still set, its predecessor crashed. Acknowledgements are batched, so the change that caused the crash is unknown. The
new subscriber therefore records each of the next changes before delivering it. Only a crash during a recorded change
counts as a failed attempt. Without a crash or a failure, nothing is written per change.

The key holds JSON, in which REVISION and SUB (a position in the revision) are the offset of a change:

    {"is_active": true, "started": [REVISION, SUB], "failures": [[REVISION, SUB, the fields of `Failure`...], ...]}
"""

import json
import time
from contextlib import suppress
from typing import Final, NamedTuple, final

from kvstore.client import txn
from kvstore.client.topics.ordered.turn import Turn
from kvstore.common.queues.offsets import Offset, attempts_key
from kvstore.common.queues.task_rules import BACKOFF_MAX_MS, BACKOFF_MS
from kvstore.pb.tasks_pb2 import Subscription

# Maximum number of changes whose start is recorded after a crash, to identify the change that caused it.
SUSPECTS_MAX: Final = 2048
SUBSCRIBER_GONE: Final = "the subscriber is gone"


class Failure(NamedTuple):
    """How often a change has failed, and what happens to it next."""

    attempts: int
    error: str  # the last attempt's error; "" unless the change is to be dead-lettered
    is_dead_letter: bool
    delay: float | None  # seconds to wait instead of the backoff


@final
class Attempts:
    """The failed attempts of the changes after the offset, during one turn (a subscriber's hold of the lock)."""

    def __init__(self, turn: Turn, subscription: Subscription) -> None:
        self.failures: dict[Offset, Failure] = {}
        self._turn = turn
        self._subscription = subscription
        self._key = attempts_key(subscription.name)
        self._has_retry_limit = subscription.HasField("retries")  # without a limit, the counts are kept only in memory
        self._recorded_start: Offset | None = None  # the change whose start is recorded in the cluster
        self._suspects_left = 0  # after a crash, how many more changes get their start recorded
        # When the last attempt failed. After a takeover, the backoff counts from this subscriber's start.
        self._failed_at = time.monotonic()

    @property
    def allows_fast_path(self) -> bool:
        """Whether the next change can be delivered without calling `start`."""
        return not (self.failures or self._suspects_left or self._recorded_start)

    async def open(self) -> None:
        """Take over the counts of the previous subscriber, and mark this one as active."""
        if not self._has_retry_limit:
            return
        session = self._turn.session
        result = await session.retry(lambda: session.client.get(self._key))
        if result.value:
            with suppress(ValueError, TypeError, KeyError):  # if someone has overwritten the key, counting starts again
                self._load(result.value)
        await self._store()

    def _load(self, value: bytes) -> None:
        record = json.loads(value)
        failures = {}
        for revision, sub, *fields in record["failures"]:
            failures[int(revision), int(sub)] = Failure(*fields)
        self.failures = failures

        if record["is_active"]:  # the previous subscriber has crashed
            self._suspects_left = SUSPECTS_MAX
        if record["started"]:
            revision, sub = record["started"]
            self._count_failure((revision, sub), SUBSCRIBER_GONE, is_final=False)

    async def close(self) -> None:
        self._recorded_start = None
        await self._store(is_active=False)

    async def start(self, offset: Offset) -> None:
        """Record that a change is about to be delivered, if it has failed before or may have caused a crash."""
        revision, _ = offset
        if revision > self._turn.start_revision:
            self._suspects_left = 0  # this change was made after the crash, so it cannot have caused the crash

        is_suspect = self._suspects_left > 0 or offset in self.failures
        if self._has_retry_limit and is_suspect:
            self._suspects_left = max(self._suspects_left - 1, 0)
            self._recorded_start = offset
            await self._store()

    async def finish(self) -> None:
        """Record that the handler returned without crashing. Also drop the failure counts of committed changes."""
        if self._recorded_start is not None:
            await self._turn.acks.flush()
            started = self._recorded_start
            self._recorded_start = None
            if started > self._turn.committed_offset:  # for a committed change, a leftover record is harmless
                await self._store()
        self._forget_committed()

    async def fail(self, offset: Offset, error: str, *, is_final: bool, delay: float | None = None) -> Failure:
        failure = self._count_failure(offset, error, is_final=is_final, delay=delay)
        self._recorded_start = None
        self._failed_at = time.monotonic()
        await self._store()
        return failure

    def backoff_left(self, failure: Failure) -> float:
        """Return the seconds that are left to wait before the next attempt."""
        return max(self._failed_at + self._delay(failure) - time.monotonic(), 0)

    def _delay(self, failure: Failure) -> float:
        if failure.delay is not None:
            return failure.delay
        first = self._subscription.backoff_ms or BACKOFF_MS
        longest = self._subscription.backoff_max_ms or BACKOFF_MAX_MS
        doublings = min(failure.attempts - 1, 40)  # the cap keeps the shifted number small
        return min(first << doublings, longest) / 1000

    def _count_failure(self, offset: Offset, error: str, *, is_final: bool, delay: float | None = None) -> Failure:
        attempts = 1
        if offset in self.failures:
            attempts += self.failures[offset].attempts

        has_no_retries_left = self._has_retry_limit and attempts > self._subscription.retries
        if is_final or has_no_retries_left:
            failure = Failure(attempts, error, is_dead_letter=True, delay=delay)
        else:
            failure = Failure(attempts, "", is_dead_letter=False, delay=delay)
        self.failures[offset] = failure
        return failure

    def _forget_committed(self) -> None:
        committed = self._turn.committed_offset
        self.failures = {offset: failure for offset, failure in self.failures.items() if offset > committed}

    async def _store(self, *, is_active: bool = True) -> None:
        if self._has_retry_limit:
            self._forget_committed()
            failures = [[*offset, *failure] for offset, failure in self.failures.items()]
            value = json.dumps({"is_active": is_active, "started": self._recorded_start, "failures": failures})
            await self._turn.write(txn.put(self._key, value))

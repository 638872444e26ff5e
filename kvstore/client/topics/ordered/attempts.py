"""Counts failed attempts for an ordered subscription's changes, including attempts that crash the process.

If the subscription has `retries`, a key stores the counts and an "active" flag. If a new subscriber finds the flag
still set, its predecessor crashed. Acknowledgements are batched, so the change that caused the crash is unknown. The
new subscriber therefore records each of the next changes before delivering it. Only a crash during a recorded change
counts as a failed attempt. Without a crash or a failure, nothing is written per change.
"""

import json
import time
from contextlib import suppress
from typing import Final, NamedTuple, final

from kvstore.client import txn
from kvstore.client.topics.ordered.turn import Turn
from kvstore.common.offsets import Offset, attempts_key
from kvstore.common.task_rules import BACKOFF_MAX_MS, BACKOFF_MS
from kvstore.pb.tasks_pb2 import Subscription

# Maximum number of changes whose start is recorded after a crash, to identify the change that caused it.
SUSPECTS_MAX: Final = 2048
SUBSCRIBER_GONE: Final = "the subscriber is gone"


class Failure(NamedTuple):
    attempts: int
    error: str  # the last attempt's error; "" unless the change is to be dead-lettered
    is_dead_letter: bool
    delay: float | None  # seconds to wait instead of the backoff


@final
class Attempts:
    def __init__(self, turn: Turn, source: Subscription) -> None:
        self.failures: dict[Offset, Failure] = {}
        self._turn = turn
        self._source = source
        self._key = attempts_key(source.name)
        self._is_stored = source.HasField("retries")
        self._started: Offset | None = None  # the change whose start is recorded in the cluster
        self._suspects = 0
        # When the last attempt failed. After a takeover, the backoff counts from this subscriber's start.
        self._failed_at = time.monotonic()

    @property
    def is_idle(self) -> bool:
        """Whether the next change can be delivered without calling `start`."""
        return not (self.failures or self._suspects or self._started)

    async def open(self) -> None:
        if not self._is_stored:
            return
        session = self._turn.session
        value = (await session.retry(lambda: session.client.get(self._key))).value
        with suppress(ValueError, TypeError, KeyError):  # if someone has overwritten the key, counting starts again
            found = json.loads(value or b"")
            self.failures = {(int(rev), int(sub)): Failure(*rest) for rev, sub, *rest in found["failures"]}
            self._suspects = SUSPECTS_MAX if found["is_active"] else 0
            if found["started"]:
                self._count((found["started"][0], found["started"][1]), SUBSCRIBER_GONE, is_final=False)
        await self._store()

    async def close(self) -> None:
        self._started = None
        await self._store(is_active=False)

    async def start(self, offset: Offset) -> None:
        """Record that a change is about to be delivered, if it has failed before or may have caused a crash."""
        if offset[0] > self._turn.first_revision:
            self._suspects = 0  # this change was made after the crash, so it cannot have caused the crash
        if self._is_stored and (self._suspects or offset in self.failures):
            self._suspects = max(self._suspects - 1, 0)
            self._started = offset
            await self._store()

    async def finish(self) -> None:
        """Record that the handler returned without crashing. Also drop the failure counts of committed changes."""
        if self._started is not None:
            await self._turn.flush()
            started = self._started
            self._started = None
            if started > self._turn.offset:
                await self._store()
        self._forget_committed()

    async def fail(self, offset: Offset, error: str, *, is_final: bool, delay: float | None = None) -> Failure:
        failure = self._count(offset, error, is_final=is_final, delay=delay)
        self._started, self._failed_at = None, time.monotonic()
        await self._store()
        return failure

    def backoff(self, failure: Failure) -> float:
        """Return the seconds that are left to wait before the next attempt."""
        return max(self._failed_at + self._delay(failure) - time.monotonic(), 0)

    def _delay(self, failure: Failure) -> float:
        if failure.delay is not None:
            return failure.delay
        first = self._source.backoff_ms or BACKOFF_MS
        longest = self._source.backoff_max_ms or BACKOFF_MAX_MS
        return min(first << min(failure.attempts - 1, 40), longest) / 1000

    def _count(self, offset: Offset, error: str, *, is_final: bool, delay: float | None = None) -> Failure:
        attempts = self.failures[offset].attempts + 1 if offset in self.failures else 1
        is_dead_letter = is_final or (self._is_stored and attempts > self._source.retries)
        self.failures[offset] = Failure(attempts, error if is_dead_letter else "", is_dead_letter, delay)
        return self.failures[offset]

    def _forget_committed(self) -> None:
        self.failures = {offset: one for offset, one in self.failures.items() if offset > self._turn.offset}

    async def _store(self, *, is_active: bool = True) -> None:
        if self._is_stored:
            self._forget_committed()
            failures = [[*offset, *failure] for offset, failure in self.failures.items()]
            value = json.dumps({"is_active": is_active, "started": self._started, "failures": failures})
            await self._turn.write(txn.put(self._key, value))

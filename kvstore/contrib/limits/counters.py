"""Counters that expire, and the sliding window that is made of them.

A sliding window alternates between two counters. Each lives for two periods: first as the current counter, and
then as the previous one. With a period of 60 s, a counter with a TTL of 75 s is the current one. If the previous
counter has 8 hits and a TTL of 15 s, a quarter of its period is still inside the window, so it counts as 2 hits.
"""

from contextlib import suppress
from dataclasses import dataclass
from math import floor
from typing import Final, cast

from kvstore.client import Client, GetResult, OutOfBounds, TtlResult, txn

EXPIRED_TTL: Final = 0.001  # the TTL that a read reports for a key that has just expired


@dataclass(frozen=True, slots=True)
class Counter:
    """A counter that expires. If its key does not exist, all numbers are 0."""

    key: str
    count: int = 0
    ttl: float = 0
    revision: int = 0

    @staticmethod
    def of(key: str, stored: GetResult, remaining: TtlResult) -> Counter:
        if not stored.kvs:
            return Counter(key)
        if remaining.ttl is None or remaining.ttl <= EXPIRED_TTL:
            return Counter(key)
        kv = stored.kvs[0]
        return Counter(key, int(kv.value), remaining.ttl, kv.mod_revision)


async def read_counters(client: Client, *keys: str) -> list[Counter]:
    """Read counters and their TTLs atomically."""
    value_reads = [txn.get(key) for key in keys]
    ttl_reads = [txn.ttl(key) for key in keys]
    result = await client.txn(then=[*value_reads, *ttl_reads])

    counters = []
    for position, key in enumerate(keys):
        stored = cast(GetResult, result.responses[position])
        remaining = cast(TtlResult, result.responses[len(value_reads) + position])
        counters.append(Counter.of(key, stored, remaining))
    return counters


class SlidingWindow:
    def __init__(self, client: Client, prefix: str, period: int) -> None:
        self._client = client
        self._keys = (f"{prefix}0", f"{prefix}1")
        self._period = period  # in seconds

    async def acquire(self, amount: int, limit: int) -> bool:
        """Count a hit if the limit allows it, and return whether it does."""
        while True:
            previous, current = await self.read()
            # The previous period counts in proportion to how much of it is still inside the window.
            maximum = limit - floor(previous.count * previous.ttl / self._period)
            if current.count + amount > maximum:
                return False

            # The current period ends when the previous counter expires. Without that counter, a period begins now.
            period_left = previous.ttl or self._period
            hit = txn.increment(current.key, amount, maximum=maximum, ttl=period_left + self._period)
            # No hit goes to the previous counter, so its key changes only when it expires or the next period reuses it.
            is_same_period = txn.mod_revision(previous.key).equals(previous.revision)
            with suppress(OutOfBounds):  # concurrent hits have reached the maximum, so read again
                result = await self._client.txn([is_same_period], [hit])
                if result.succeeded:
                    return True

    async def read(self) -> tuple[Counter, Counter]:
        """Return the previous and the current counter."""
        counters = await read_counters(self._client, *self._keys)
        shorter, longer = sorted(counters, key=lambda counter: counter.ttl)
        if longer.ttl > self._period:  # this counter is in its first period, so it is the current one
            return shorter, longer
        return longer, shorter  # the current period has had no hit yet

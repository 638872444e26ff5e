"""The moving window, which counts exactly the hits of the last period.

A moving window stores one expiring key per hit, plus a running total that does not shrink when a hit expires.
Suppose that the limit is 10, and that a read finds 7 unexpired hits and a total of 50. Then 3 hits are free, so
the caller increments the total with a maximum of 53. Of all callers that have read this state, at most 3 succeed.

    TOTAL_KEY                the running total
    TOTAL_KEY/TIME/RANDOM    the amount of one hit
"""

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from kvstore.client import Client, GetResult, KeyValue, OutOfBounds, txn


@dataclass(frozen=True, slots=True)
class _Snapshot:
    hits: Sequence[KeyValue]  # the oldest first
    total: int = 0  # the amount of all hits, including those that have expired
    create_revision: int = 0  # the revision at which the key of the total was created

    @property
    def used(self) -> int:
        return sum(int(hit.value) for hit in self.hits)


class MovingWindow:
    def __init__(self, client: Client, total_key: str, period: int) -> None:
        self._client = client
        self._total_key = total_key
        self._period = period  # in seconds

    async def acquire(self, amount: int, limit: int) -> bool:
        """Count a hit if the limit allows it, and return whether it does."""
        while True:
            snapshot = await self._read()
            free = limit - snapshot.used
            if amount > free:
                return False
            if amount <= 0:
                return True

            # The maximum would be wrong if the total had expired, and had begun again at 0, since the read.
            is_same_total = txn.create_revision(self._total_key).equals(snapshot.create_revision)
            hit_key = f"{self._total_key}/{time.time():.6f}/{secrets.token_hex(6)}"
            hit: list[txn.AnyRequest] = [
                txn.increment(self._total_key, amount, maximum=snapshot.total + free),
                txn.put(hit_key, str(amount), ttl=self._period),
                txn.expire(self._total_key, self._period),
            ]
            # OutOfBounds means that concurrent hits used up the limit. Retry, as older hits may have expired since.
            with suppress(OutOfBounds):
                result = await self._client.txn([is_same_total], hit)
                if result.succeeded:
                    return True

    async def start_and_usage(self) -> tuple[float, int]:
        """Return the Unix time of the oldest hit, and the amount of all hits in the window."""
        snapshot = await self._read()
        start = _time_of(snapshot.hits[0]) if snapshot.hits else time.time()
        return start, snapshot.used

    async def _read(self) -> _Snapshot:
        kvs = (await self._client.get(self._total_key, prefix=True)).kvs
        # The total sorts first, so the second key is the oldest hit.
        may_have_expired_hit = len(kvs) > 1 and _time_of(kvs[1]) + self._period <= time.time()
        if may_have_expired_hit:
            # A plain read may briefly show an expired key, but a transaction that writes never does. So read the hits
            # again, together with a write that changes nothing.
            empty_write = txn.expire(f"{self._total_key}/", ttl=None)  # this key never exists
            result = await self._client.txn(then=[txn.get(self._total_key, prefix=True), empty_write])
            kvs = cast(GetResult, result.responses[0]).kvs

        if not kvs or kvs[0].key != self._total_key.encode():  # there is no total
            return _Snapshot(kvs)
        total, *hits = kvs
        return _Snapshot(hits, int(total.value), total.create_revision)


def _time_of(hit: KeyValue) -> float:
    *_, unix_time, _random = hit.key.split(b"/")
    return float(unix_time)

"""Keeps the TTLs of mirrored keys in step with their originals.

Renewing a TTL causes no watch event. So the mirror regularly refreshes the deadline of each key that has a TTL, by
reading it from the source. A deadline is the Unix time at which a key expires.

A copy must not expire between two refreshes, so its TTL has a minimum. For example, a key with 3 seconds left is copied
with 30. If a client renews the original, the next refresh renews the copy. If the original expires, the watch delivers
a delete. The copy's own TTL takes effect only when the mirror has stopped or cannot reach a cluster.

A key that has expired or been deleted by the time it is copied gets the minimum too, so that its copy disappears even
if the mirror stops before the delete arrives.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

from kvstore.client import Client
from kvstore.kvctl.mirror_requests import Deadlines, Destination, read_source_deadlines

DRIFT_SECONDS: Final = 1.0  # a smaller change in the expiry time is treated as latency, not as a renewal


class TtlRenewer:
    """Tracks the copies that have a TTL, by the keys of their originals, and renews them."""

    def __init__(
        self,
        source: Client,
        destination: Destination,
        write_lock: asyncio.Lock,
        on_copy_expired: Callable[[bytes, Deadlines], Awaitable[None]],
    ) -> None:
        self._source = source
        self._destination = destination
        self._write_lock = write_lock
        self._on_copy_expired = on_copy_expired  # called, with the lock held, if a renewal has come too late
        self._copied_deadlines: dict[bytes, float] = {}  # a queue: the least recently refreshed key is first

    def track(self, key: bytes, deadline: float | None) -> None:
        """Record the deadline that was copied, and move the key to the end of the queue. Without a TTL, it leaves."""
        self.forget(key)
        if deadline is not None and self._destination.stores_ttls:
            self._copied_deadlines[key] = deadline

    def forget(self, key: bytes) -> None:
        self._copied_deadlines.pop(key, None)

    async def refresh(self, other_keys_max: int) -> None:
        """Refresh all keys that are about to expire, and the first `other_keys_max` of the others."""
        urgent_before = time.time() + self._destination.ttl_seconds_min
        urgent = [key for key, deadline in self._copied_deadlines.items() if deadline < urgent_before]
        others = (key for key, deadline in self._copied_deadlines.items() if deadline >= urgent_before)
        keys = [*urgent, *islice(others, other_keys_max)]

        batch_size = self._destination.ops_max
        for start in range(0, len(keys), batch_size):
            async with self._write_lock:
                await self._refresh_batch(keys[start : start + batch_size], urgent_before)

    async def _refresh_batch(self, batch: list[bytes], urgent_before: float) -> None:
        if not self._destination.stores_ttls:  # the destination has refused a TTL since these keys were copied
            self._copied_deadlines.clear()
            return

        keys = [key for key in batch if key in self._copied_deadlines]  # the watch may have removed some
        deadlines = await read_source_deadlines(self._source, keys)
        keys_to_renew = []
        for key in keys:
            deadline = deadlines.by_key.get(key)
            if key in deadlines.deleted_keys:
                self.forget(key)
            elif self._needs_renewal(key, deadline, urgent_before):
                keys_to_renew.append(key)
                self.track(key, deadline)
            else:
                self.track(key, self._copied_deadlines[key])  # unchanged, so the key waits for its next turn

        if keys_to_renew:
            expired_keys = await self._destination.renew(keys_to_renew, deadlines)
            for key in expired_keys:
                await self._on_copy_expired(key, deadlines)

    def _needs_renewal(self, key: bytes, deadline: float | None, urgent_before: float) -> bool:
        """Return whether the copy needs a new TTL, because the original's TTL was removed, ends soon or has changed."""
        if deadline is None or deadline < urgent_before:
            return True
        return abs(deadline - self._copied_deadlines[key]) > DRIFT_SECONDS

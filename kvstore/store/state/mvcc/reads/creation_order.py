"""Caches the order in which the keys of a range were created. Without it, reads only take longer.

Each contender for a lock reads the oldest key of the lock's queue, and then the newest key that is older than its own.
With a scan for each such read, a queue would cost the square of its length. So the first of them records the order, and
commits keep it up to date.
"""

from bisect import bisect_left, insort
from collections.abc import Mapping
from typing import Final, final

from kvstore.common.key_ranges import contains
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest

ORDERS_MAX: Final = 16  # maximum number of ranges with a cached order
KEYS_MIN: Final = 32  # fewer keys are quick to scan
ORDER_BYTES_MAX: Final = 4 << 20  # enough for the 12,000 Lock calls that may wait at a member
UPDATED_KEYS_MAX: Final = 4000  # for all orders in one update, which cannot pause (about 20 ms of work)
_KEY_OVERHEAD_BYTES: Final = 180

Bounds = tuple[bytes, bytes | None]  # the keys [low, high)


def asks_for_oldest_or_newest(request: RangeRequest) -> bool:
    """Whether the request selects one live key by create revision alone."""
    if request.sort_target != RangeRequest.CREATE or request.limit != 1:
        return False
    if request.sort_order == RangeRequest.NONE:  # the limit then applies before the sort
        return False
    return not (request.revision or request.count_only or request.min_mod_revision or request.max_mod_revision)


@final
class CreationOrder:
    """The live keys of a range, by create revision and then by key."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self._sorted: list[tuple[int, bytes]] = []
        self._revisions: dict[bytes, int] = {}
        self._size_bytes = 0

    @property
    def count(self) -> int:
        return len(self._sorted)

    @property
    def is_too_large(self) -> bool:
        return self._size_bytes > ORDER_BYTES_MAX

    @property
    def is_worth_keeping(self) -> bool:
        return self.count >= KEYS_MIN and not self.is_too_large

    def copy(self) -> CreationOrder:
        order = CreationOrder(self.bounds)
        order._sorted = self._sorted.copy()
        order._revisions = self._revisions.copy()
        order._size_bytes = self._size_bytes
        return order

    def add(self, kv: bytes) -> None:
        parsed = KeyValue.FromString(kv)
        key = parsed.key
        revision = parsed.create_revision
        insort(self._sorted, (revision, key))
        self._revisions[key] = revision
        self._size_bytes += len(key) + _KEY_OVERHEAD_BYTES

    def within(self, keys: list[bytes]) -> list[bytes]:
        low, high = self.bounds
        return [key for key in keys if contains(low, high, key)]

    def update(self, keys: list[bytes], current: Mapping[bytes, bytes | None]) -> None:
        """Take note of created or deleted keys, given their current KeyValues. Repeating an update is harmless."""
        for key in self.within(keys):
            if key in self._revisions:
                del self._sorted[bisect_left(self._sorted, (self._revisions.pop(key), key))]
                self._size_bytes -= len(key) + _KEY_OVERHEAD_BYTES
            kv = current[key]
            if kv is not None:
                self.add(kv)

    def select(self, request: RangeRequest) -> tuple[bytes | None, bool]:
        """Return the key that the request asks for, if there is one, and whether more keys pass its filters."""
        start = self._position(request.min_create_revision)
        end = self._position(request.max_create_revision + 1) if request.max_create_revision else self.count
        if start >= end:
            return None, False
        revision, _ = self._sorted[end - 1 if request.sort_order == RangeRequest.DESCEND else start]
        _, key = self._sorted[self._position(revision)]  # ties are in ascending key order in both directions
        return key, end - start > 1

    def _position(self, revision: int) -> int:
        return bisect_left(self._sorted, (revision, b""))


@final
class CreationOrders:
    """The orders of the ranges that were scanned last."""

    def __init__(self) -> None:
        self.by_bounds: dict[Bounds, CreationOrder] = {}

    def keep(self, order: CreationOrder) -> None:
        self.by_bounds[order.bounds] = order
        if len(self.by_bounds) > ORDERS_MAX:
            del self.by_bounds[next(iter(self.by_bounds))]

    def update(self, keys: list[bytes], current: Mapping[bytes, bytes | None]) -> None:
        """Update the orders, and discard those with too many changes."""
        room = UPDATED_KEYS_MAX
        for order in list(self.by_bounds.values()):
            changed = order.within(keys)
            fits = len(changed) <= room
            if fits:
                order.update(changed, current)
                room -= len(changed)
            if not (fits and order.is_worth_keeping):
                del self.by_bounds[order.bounds]

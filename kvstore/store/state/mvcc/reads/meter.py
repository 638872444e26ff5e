"""Meters for what a read costs: the keys and bytes that it examines, and the memory of its response."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final, final

from kvstore.common.memory_budget import Reservation, ResponseBudget
from kvstore.errors import REQUEST_CANCELED, KvError

_KV_OVERHEAD_BYTES: Final = 256  # per KeyValue: the bytes object, its list slots, and space to sort or join it
# Each part of a streamed response is in memory four times: raw, parsed, in the response message, and encoded. One more
# copy accounts for the next part, which is read at the same time.
_STREAMED_COPIES: Final = 5


@final
class Allowance:
    """A budget of keys and bytes that requests may examine. A request spends its own share, then the common pool."""

    __slots__ = ("_common_keys", "_common_size", "_error", "_share_keys", "_share_size", "keys", "size")

    def __init__(self, common: tuple[int, int], share: tuple[int, int], error: KvError) -> None:
        """`common` is for all requests together, and `share` for each request. Both are (keys, bytes)."""
        self._common_keys, self._common_size = common
        self._share_keys, self._share_size = share
        self._error = error
        # The number of keys and of bytes that the current request may still examine.
        self.keys = self._common_keys + self._share_keys
        self.size = self._common_size + self._share_size

    def begin_request(self) -> None:
        """Give the next request a fresh share, and what earlier requests have left of the common pool."""
        # The previous request spent its share first. So it has used the common pool only if its remaining allowance is
        # smaller than the pool. That allowance is negative if the request exceeded it, so stop at 0.
        self._common_keys = max(0, min(self._common_keys, self.keys))
        self._common_size = max(0, min(self._common_size, self.size))
        self.keys = self._common_keys + self._share_keys
        self.size = self._common_size + self._share_size

    def charge(self, keys: int, size: int) -> None:
        """Deduct keys and bytes from the allowance. Raises KvError if it is exceeded."""
        self.keys -= keys
        self.size -= size
        if self.keys < 0 or self.size < 0:
            raise self._error.fresh()


@final
class Meter:
    """Meters one response. `examine` and `keep` raise KvError. Release the meter before the response is sent."""

    __slots__ = ("_allowance", "_is_cancelled", "_memory")

    def __init__(
        self, budget: ResponseBudget, allowance: Allowance | None = None, is_cancelled: Callable[[], bool] = bool
    ) -> None:
        """Without `allowance`, only memory is limited. The default `is_cancelled`, `bool()`, is always False."""
        self._is_cancelled = is_cancelled
        self._memory = Reservation(budget)
        self._allowance = allowance

    @property
    def has_allowance(self) -> bool:
        return self._allowance is not None

    def examine(self, keys: int, size: int) -> None:
        """Charge for keys and bytes that were read. Also raises KvError if the request was cancelled."""
        if self._is_cancelled():
            raise REQUEST_CANCELED.fresh()
        if self._allowance is not None:
            self._allowance.charge(keys, size)

    def keep(self, kvs: list[bytes]) -> None:
        """Reserve memory for KeyValues that go into the response."""
        self._memory.add(_footprint(kvs))

    def discard(self, kvs: list[bytes]) -> None:
        """Give back the memory that `keep` has reserved for these KeyValues."""
        self._memory.add(-_footprint(kvs))

    @property
    def size(self) -> int:
        return self._memory.size

    def release(self) -> None:
        self._memory.release()

    def __enter__(self) -> Meter:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def _footprint(kvs: list[bytes]) -> int:
    # Each byte exists twice while the response is encoded.
    return 2 * sum(map(len, kvs)) + _KV_OVERHEAD_BYTES * len(kvs)


async def metered[T](
    parts: AsyncGenerator[list[T]], budget: ResponseBudget, size_of: Callable[[T], int]
) -> AsyncGenerator[list[T]]:
    """Yield the parts of a streamed response, reserving memory for each until the next arrives. Raises KvError."""
    memory = Reservation(budget)
    try:
        async with aclosing(parts):
            async for part in parts:
                memory.release()
                memory.add(_STREAMED_COPIES * sum(map(size_of, part)))
                yield part
    finally:
        memory.release()


def unmetered() -> Meter:
    """Return a meter without limits, for reads whose size the caller has bounded."""
    return Meter(ResponseBudget.unlimited())

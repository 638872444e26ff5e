"""A limit on the calls of one kind that a member serves at a time, which no client can use up by itself."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from kvstore.errors import TOO_MANY_REQUESTS, KvError


@final
class Slots:
    def __init__(self, each: int, total: int, refusal: KvError = TOO_MANY_REQUESTS) -> None:
        """each, total: how many slots one client may hold, and all clients together."""
        assert each < total
        self._each = each
        self._free = total
        self._refusal = refusal
        self._held: Counter[str] = Counter()

    @contextmanager
    def take(self, client: str) -> Iterator[None]:
        """Raises KvError if there is no slot for this client."""
        if not self._free or self._held[client] >= self._each:
            raise self._refusal.fresh()
        self._free -= 1
        self._held[client] += 1
        try:
            yield
        finally:
            self._free += 1
            self._held[client] -= 1
            if not self._held[client]:
                del self._held[client]

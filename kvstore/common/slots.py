"""Limits how many calls of one kind a member serves at a time, so that no single client can take all the slots."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from kvstore.errors import TOO_MANY_REQUESTS, KvError


@final
class Slots:
    def __init__(self, each: int, total: int, refusal: KvError = TOO_MANY_REQUESTS) -> None:
        """One client may hold `each` slots, and all clients together `total`."""
        assert each < total
        self._each = each
        self._free = total
        self._refusal = refusal
        self._taken: Counter[str] = Counter()

    @contextmanager
    def take(self, client: str) -> Iterator[None]:
        """Hold a slot during a `with` block. Raises KvError if there is no slot for this client."""
        if not self._free or self._taken[client] >= self._each:
            raise self._refusal.fresh()
        self._free -= 1
        self._taken[client] += 1
        try:
            yield
        finally:
            self._free += 1
            self._taken[client] -= 1
            if not self._taken[client]:
                del self._taken[client]

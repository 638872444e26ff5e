"""Streams of the keys at a past revision, and of the differences between two revisions."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, final

from kvstore.client.calls import BREAKS_MAX, Calls, Stream
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.errors import Unavailable
from kvstore.client.logs import warn
from kvstore.client.types import KeyValue
from kvstore.pb import history_pb2 as pb

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Difference:
    """A key whose value differs between two revisions. `before` or `after` is None if the key did not exist."""

    before: KeyValue | None
    after: KeyValue | None
    before_ttl: float | None = field(default=None, repr=False, compare=False)  # seconds; 0: no TTL; None: unknown
    after_ttl: float | None = field(default=None, repr=False, compare=False)  # the same for `after`

    @property
    def key(self) -> bytes:
        """The key that differs."""
        kv = self.after or self.before
        assert kv is not None
        return kv.key


@final
class Past(Generic[T]):
    """A stream of past keys or of differences, in key order. It can be iterated once."""

    def __init__(
        self,
        calls: Calls,
        method: Callable[[Endpoint], Any],
        request: Any,
        timeout: float,
        items: Callable[[Any], Iterable[T]],
    ) -> None:
        self._calls = calls
        self._method = method
        self._request = request
        self._timeout = timeout
        self._items_in = items
        self._stream: Stream | None = None
        self._items_left = request.limit  # meaningless if the limit is 0, which means no limit
        self.more = False  # set after iteration if the limit truncated the result

    async def open(self) -> Any:
        """Open the stream and return its first message, which names the revisions being read."""
        self._stream = await self._calls.open(self._method, self._request, self._timeout)
        warn(self._stream.message.warning)
        return self._stream.message

    async def __aiter__(self) -> AsyncIterator[T]:
        breaks = 0  # how many consecutive streams have broken without delivering a new item
        while True:
            assert self._stream is not None, "iterated over twice"
            stream = self._stream
            self._stream = None
            last_key = b""  # empty until this stream has delivered an item
            try:
                async with aclosing(stream.messages(self._timeout)) as messages:
                    async for message in messages:
                        self.more = message.more
                        for item in self._items_in(message):
                            last_key = item.key  # type: ignore[attr-defined]
                            self._items_left -= 1
                            yield item
                return
            except Unavailable:
                if last_key:
                    breaks = 0
                    if not self._continue_after(last_key):
                        return
                else:
                    breaks += 1
                    if breaks >= BREAKS_MAX:
                        raise
                await self.open()

    def _continue_after(self, key: bytes) -> bool:
        """Narrow the request to the keys after `key`. Returns False if there is nothing left to read."""
        if not self._request.range_end:  # the request is for a single key
            return False
        if self._request.limit and not self._items_left:
            self.more = True  # the stream broke just at the limit, so assume that more keys follow
            return False
        self._request.key = key + b"\0"  # the smallest key after `key`
        self._request.limit = max(self._items_left, 0)
        return True


@final
@dataclass(frozen=True, slots=True)
class PastKeys:
    """The keys of a range at a past revision. Iterate over it to receive each `KeyValue`."""

    revision: int
    time_ns: int  # Unix time of that revision, or 0 if it is unknown
    kvs: Past[KeyValue]

    def __aiter__(self) -> AsyncIterator[KeyValue]:
        return aiter(self.kvs)


@final
@dataclass(frozen=True, slots=True)
class Differences:
    """The differences between two revisions. Iterate over it to receive each `Difference`."""

    from_revision: int
    to_revision: int
    from_time_ns: int
    to_time_ns: int
    items: Past[Difference]

    def __aiter__(self) -> AsyncIterator[Difference]:
        return aiter(self.items)


def keys_in(message: pb.StateAtResponse) -> Iterable[KeyValue]:
    return map(KeyValue.of, message.kvs)


def differences_in(message: pb.DiffResponse) -> Iterable[Difference]:
    for difference in message.differences:
        yield Difference(
            KeyValue.of(difference.before) if difference.HasField("before") else None,
            KeyValue.of(difference.after) if difference.HasField("after") else None,
            difference.before_ttl_ms / 1000 if difference.HasField("before_ttl_ms") else None,
            difference.after_ttl_ms / 1000 if difference.HasField("after_ttl_ms") else None,
        )

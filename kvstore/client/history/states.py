"""Streams of the keys at a past revision, and of the differences between two revisions.

`Client.state_at` and `Client.diff` create a resumable stream (`Past`), call its `open` to learn the revisions, and pin
the request to them. They return the stream inside `PastKeys` or `Differences`. If it breaks during iteration, it
resumes after the last key on another member.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, final

from kvstore.client.calls import Calls, Stream
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.errors import Unavailable
from kvstore.client.history.missing import Report
from kvstore.client.range_streams import RangeCursor
from kvstore.client.types import KeyValue
from kvstore.pb import history_pb2 as pb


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
class Past[T]:
    """A stream of past keys or of differences, in key order. It can be iterated once."""

    def __init__(
        self,
        calls: Calls,
        method: Callable[[Endpoint], Any],
        request: Any,
        timeout: float,
        items: Callable[[Any], Iterable[T]],
        report: Report,
    ) -> None:
        self._calls = calls
        self._method = method  # selects the RPC: History.StateAt or History.Diff
        self._request = request  # a StateAtRequest or a DiffRequest
        self._timeout = timeout
        self._decode_items = items  # `keys_in` or `differences_in`
        self._report = report
        self._cursor = RangeCursor(request)
        self._unread_stream: Stream | None = None  # opened, but not yet taken by an iteration
        self.more = False  # set after iteration if the limit truncated the result

    async def open(self) -> Any:
        """Open the stream and return its first message, which names the revisions being read."""
        stream = await self._calls.open(self._method, self._request, self._timeout)
        try:
            self._report(stream.message.warning)
        except BaseException:
            stream.cancel()
            raise
        self._unread_stream = stream
        return stream.message

    async def __aiter__(self) -> AsyncIterator[T]:
        while True:
            try:
                async with aclosing(self._read_stream()) as stream:
                    async for item in stream:
                        yield item
                return
            except Unavailable as error:
                if self._cursor.has_delivered_single_key:
                    return  # only one key was requested, so nothing is missing
                if self._cursor.is_at_limit:
                    self.more = True  # the stream broke just at the limit, so assume that more keys follow
                    return
                self._cursor.narrow_request_or_raise(error)  # changes `self._request` to cover only the unread keys
                await self.open()

    async def _read_stream(self) -> AsyncGenerator[T]:
        """Yield the items of the stream that was opened last."""
        stream = self._unread_stream
        assert stream is not None, "iterated over twice"
        self._unread_stream = None

        async with aclosing(stream.messages(self._timeout)) as messages:
            async for message in messages:
                self.more = message.more
                items = list(self._decode_items(message))
                self._cursor.advance(items)
                for item in items:
                    yield item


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

"""Streams a range of keys, and resumes it on another member if the stream breaks.

If a read of "a" to "z" with a limit of 100 breaks after 30 keys, the last of which is "f", the next stream reads the
keys after "f" with a limit of 70. The caller has put a revision into the request, so both streams read the same state.

If that revision is compacted midway, the stream breaks with `Compacted`. Reopening it fails in the same way, and
`_open` then reads the rest from the history.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any, cast, final

from kvstore.client.calls import BREAKS_MAX, Calls, Stream, with_header
from kvstore.client.errors import ClientError, Compacted, Unavailable
from kvstore.common.reserved import SKIP_EXPIRED
from kvstore.pb import history_pb2, kv_pb2, rpc_pb2


@final
class RangeCursor:
    """The position of a read in key order. Its request has the fields `key`, `range_end` and `limit`."""

    def __init__(self, request: Any) -> None:
        self._request = request
        self._items_left: int | None = request.limit if request.limit > 0 else None  # None without a limit
        self._last_key: bytes | None = None  # None until the current stream has delivered an item
        self._fruitless_streams = 0  # how many streams in a row have broken without delivering an item
        self.has_items = False  # any stream has delivered an item

    def advance(self, items: Sequence[Any]) -> None:
        """Move past the items of one message, each of which has a `key`."""
        if not items:
            return
        self.has_items = True
        self._last_key = items[-1].key
        if self._items_left is not None:
            self._items_left -= len(items)

    @property
    def has_delivered_single_key(self) -> bool:
        """Whether the request is for a single key, which has been delivered."""
        return self.has_items and not self._request.range_end

    @property
    def is_at_limit(self) -> bool:
        return self._items_left == 0

    def narrow_request_or_raise(self, error: ClientError) -> None:
        """Narrow the request to the unread keys, or raise the broken stream's error if the read is stuck."""
        if self._last_key is None:
            self._fruitless_streams += 1
            if isinstance(error, Compacted) or self._fruitless_streams >= BREAKS_MAX:
                raise error
            return

        self._request.key = self._last_key + b"\0"  # the smallest key after it
        if self._items_left is not None:
            self._request.limit = self._items_left
        self._last_key = None
        self._fruitless_streams = 0


@final
class ResumableRange:
    """One call of `Client.get_stream`."""

    def __init__(self, calls: Calls, request: rpc_pb2.RangeRequest, timeout: float, *, skips_expired: bool) -> None:
        self._calls = calls
        self._request = request
        self._timeout = timeout
        self._header = (SKIP_EXPIRED, "true" if skips_expired else "false")
        self._cursor = RangeCursor(request)  # narrows `request` in place, so that `_open` asks only for unread keys

    async def chunks(self) -> AsyncGenerator[Sequence[kv_pb2.KeyValue]]:
        """Yield the keys of each message."""
        while True:
            stream = await self._open()
            try:
                async with aclosing(stream.messages(self._timeout)) as messages:
                    async for message in messages:
                        kvs = _keys_in(message)
                        self._cursor.advance(kvs)
                        yield kvs
                return
            except (Unavailable, Compacted) as error:
                if self._cursor.is_at_limit or self._cursor.has_delivered_single_key:
                    return
                self._cursor.narrow_request_or_raise(error)

    async def _open(self) -> Stream:
        try:
            return await self._calls.open(
                lambda e: with_header(cast(Any, e.kv.RangeStream), self._header), self._request, self._timeout
            )
        except Compacted:
            if not self._cursor.has_items:  # the revision was compacted before the read began
                raise
            stream = await self._open_from_history()
            if stream is None:
                raise
            return stream

    async def _open_from_history(self) -> Stream | None:
        """Open the same range in the history, whose request has fields of the same names, or return None."""
        fields = {field.name: value for field, value in self._request.ListFields()}
        request = history_pb2.StateAtRequest(**fields)
        try:
            return await self._calls.open(lambda e: e.history.StateAt, request, self._timeout)
        except ClientError:  # etcd has no history, and kvstore's may be pruned
            return None


def _keys_in(message: rpc_pb2.RangeStreamResponse | history_pb2.StateAtResponse) -> Sequence[kv_pb2.KeyValue]:
    if isinstance(message, history_pb2.StateAtResponse):
        return message.kvs
    return message.range_response.kvs

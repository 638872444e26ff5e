"""The client's calls that publish to topics and append to event streams.

A message with an id is written together with a *marker*, which is a key named after that id. Until the marker expires,
another message with the same id is recognised as a duplicate.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, cast

from kvstore.client import tracing, txn
from kvstore.client.calls import Calls
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import (
    NotFound,
    QuotaExceeded,
    Unimplemented,
    VersionConflict,
)
from kvstore.client.kv import KeysAndLeases
from kvstore.client.topics.event_streams import EventStream
from kvstore.client.types import Bytes, GetResult, StreamEvent, TxnResult, prefix_end
from kvstore.common.queues.topics import id_key, split_key
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.streams import EVENTS_MAX
from kvstore.pb.keys_pb2 import TopicsRequest
from kvstore.pb.rpc_pb2 import Compare, PutRequest

ID_SECONDS: Final = 600  # the minimum time for which a message id is deduplicated


@dataclass(frozen=True, slots=True)
class Published:
    """The result of `Client.publish`."""

    revision: int  # the revision of the message
    repeated: bool  # the id was a duplicate, so nothing was published


class TopicCalls:
    """The part of `Client` that publishes to topics and event streams. It uses the client's keys and leases."""

    _calls: Calls
    _marker_lease = 0  # the lease for the markers of new message ids
    _marker_lease_until = 0.0  # the loop's time at which that lease is replaced
    _marker_lease_until_unix = 0.0  # the same by the wall clock, which goes on while the machine sleeps

    @property
    def _kv(self) -> KeysAndLeases:
        return cast(KeysAndLeases, self)

    async def publish(
        self,
        topic: str,
        value: Bytes,
        *,
        key: Bytes = b"",
        headers: Mapping[str, str] | None = None,
        id: str = "",
        expected: int | None = None,
        timeout: float | None = None,
    ) -> Published:
        """Publish a message to a topic. To publish inside a transaction, use `txn.message`.

        topic, value: the name of the topic and the body of the message.
        key: the ordering key. A message is delivered after those of its key whose calls returned before this one began.
        headers: string metadata that is delivered with the message.
        id: an idempotency key. Further messages with this id are dropped for at least ten minutes.
        expected: the number of messages that the key must already have. Raises `VersionConflict` otherwise.
            The topic then keeps its keys. Only a limit of the topic deletes an old key, which then counts from 0.

        After an error with `outcome_unknown`, the message may have been published. With an `id`, it is safe to retry.

        An `id` applies within one topic.

        To publish faster, run several calls at once. A client sends its concurrent messages together if they are
        smaller than 4 KB and have no `key`, `id` or `expected`. Each still has its own revision, permission check and
        result. Messages are sent one by one to a member that enforces rate limits, and while the program propagates a
        trace. Concurrent calls have no order, because the client may retry one of them or also send it to another
        member.
        """
        if not isinstance(id, str) and id is not None:
            raise InvalidOption(f"id must be a str, not {type(id).__name__}")
        if not isinstance(topic, str):
            raise InvalidOption(f"topic must be a str, not {type(topic).__name__}")
        if expected is not None:
            _check_expected(expected)
        store_key, body = txn._encode_message(topic, value, key, headers)

        is_conditional = id or expected is not None
        may_batch = not (is_conditional or key)  # a batch could reorder concurrent messages with the same key
        if may_batch and not tracing.is_in_trace():
            revision = await self._calls.put_batched(store_key, body, timeout)
            return Published(revision, repeated=False)

        put = PutRequest(key=store_key, value=body)
        with tracing.sending(put, self._calls):
            if id:
                return await self._publish_deduplicated(put, id_key(topic, id), expected, timeout)
            if expected is not None:
                return await self._publish_if_version(put, expected, timeout)
            result = await self._calls.mutate(lambda e: e.kv.Put, put, timeout)
            return Published(result.header.revision, repeated=False)

    async def _publish_if_version(self, put: PutRequest, expected: int, timeout: float | None) -> Published:
        has_version = txn.version(put.key).equals(expected)
        result = await self._kv.txn([has_version], [put], [txn.get(put.key, keys_only=True)], timeout=timeout)
        if result.succeeded:
            return Published(result.header.revision, repeated=False)
        [key_read] = cast("Sequence[GetResult]", result.responses)
        raise _version_conflict(expected, key_read)

    async def _publish_deduplicated(
        self, put: PutRequest, marker: bytes, expected: int | None, timeout: float | None
    ) -> Published:
        """Publish the message unless its id is already recorded in the key `marker`, so that a retry is safe."""
        compares = [txn.version(marker).equals(0)]
        reads = [txn.get(marker)]
        if expected is not None:
            compares.append(txn.version(put.key).equals(expected))
            reads.append(txn.get(put.key, keys_only=True))
        result = await self._put_with_marker(put, marker, compares, reads, timeout)
        if result.succeeded:
            return Published(result.header.revision, repeated=False)

        responses = cast("Sequence[GetResult]", result.responses)
        marker_read = responses[0]
        if marker_read.kvs:
            return Published(marker_read.kvs[0].create_revision, repeated=True)
        raise _version_conflict(expected or 0, key_read=responses[-1])

    async def _put_with_marker(
        self,
        put: PutRequest,
        marker: bytes,
        compares: Sequence[Compare],
        reads: Sequence[txn.Request],
        timeout: float | None,
    ) -> TxnResult:
        """Write the message and its marker if the comparisons hold. Otherwise run `reads`."""
        while True:
            lease = await self._current_marker_lease()
            request = txn.txn(compares, [put, txn.put(marker, lease=lease)], reads)
            try:
                return TxnResult.of(await self._calls.repeat(lambda e: e.kv.Txn, request, timeout))
            except NotFound:  # the lease expired while this process was suspended
                self._marker_lease_until = 0.0  # makes `_current_marker_lease` grant a new one
            except QuotaExceeded as error:
                if not _is_limit_on_keys(error):
                    raise
                raise QuotaExceeded(f"{error.message}; each message id counts as a key for 10 to 20 minutes") from None

    async def _current_marker_lease(self) -> int:
        """Return the lease for message ID markers. A new lease with a 20-minute TTL is granted every 10 minutes."""
        now = asyncio.get_running_loop().time()
        unix_now = time.time()
        if now >= self._marker_lease_until or unix_now >= self._marker_lease_until_unix:
            grant = await self._kv.lease_grant(2 * ID_SECONDS)
            self._marker_lease = grant.id
            self._marker_lease_until = now + ID_SECONDS
            self._marker_lease_until_unix = unix_now + ID_SECONDS
        return self._marker_lease

    async def topics(self, *, timeout: float | None = None) -> list[str]:
        """Return the names of all topics that have messages."""
        names: list[bytes] = []
        more = True
        try:
            while more:
                request = TopicsRequest(after=names[-1] if names else b"")
                response = await self._calls.read(lambda e: e.keys.Topics, request, timeout)
                names += response.names
                more = response.more
        except Unimplemented:  # etcd
            return await self._topics_by_ranges(timeout)
        return [name.decode(errors="replace") for name in names]

    async def _topics_by_ranges(self, timeout: float | None) -> list[str]:
        """List the topics by reading the first key of each. The keys are TOPIC_KEYS + "NAME/KEY"."""
        names: list[str] = []
        first = TOPIC_KEYS
        end = prefix_end(TOPIC_KEYS)
        while True:
            result = await self._kv.get(first, end, limit=1, keys_only=True, timeout=timeout)
            if not result.kvs:
                return names

            key = result.kvs[0].key
            name, _, _ = key.removeprefix(TOPIC_KEYS).partition(b"/")
            if split_key(key) is not None:  # the key is a message, and not a marker
                names.append(name.decode(errors="replace"))
            first = prefix_end(TOPIC_KEYS + name + b"/")  # skip the rest of this topic

    async def append(
        self, stream: str, *events: Bytes, expected: int | None = None, timeout: float | None = None
    ) -> int:
        """Append events to a stream atomically, and return the number of the last event.

        stream: the key prefix. Events are stored as "STREAM/0000000000000001" and so on, until they are deleted. Other
            keys under the prefix are ignored.
        events: the events, in order.
        expected: the stream's version, which is the number of the last event that was appended, even if that event has
            been deleted. Raises `VersionConflict` if the version differs.

        After an error with `outcome_unknown`, the events may have been appended. With `expected`, a retry cannot append
        them twice. To commit an append with other writes, use `txn.append`.

        Without events, it only returns the version. If you never delete events, the last one's `number` is the version
        too.

        It takes one call, however many writers the stream has. With etcd, or if one of the last three rules of
        `txn.append` is not met, the client numbers the events itself, which takes three calls, and three more whenever
        another writer comes first. Either way, the user needs `readwrite` on the version key.
        """
        txn.append(stream, *events)  # checks their types
        if expected is not None:
            _check_expected(expected)

        event_stream = EventStream(self._kv, stream, timeout)
        version = None if expected is None else int(expected)
        may_write = bool(events) and (version is None or 0 <= version < EVENTS_MAX)
        if may_write and await self._calls.supports_keys(timeout):
            last = await event_stream.append_on_member(events, version)
            if last is not None:
                return last

        return await event_stream.append(events, expected)

    async def read_stream(
        self, stream: str, *, after: int = 0, limit: int = 0, page_size: int = 256, timeout: float | None = None
    ) -> AsyncIterator[StreamEvent]:
        """Yield the events of a stream in order, each with its number. A stream that does not exist has none.

        after: the version to continue from. The first event has a higher number.
        limit: the maximum number of events, or 0 for all.
        page_size: how many events one request reads.
        timeout: the seconds to wait for each page.

        It reads keys, so it does not depend on the history. It yields all events that were appended before the call,
        and possibly later ones. Deleted events are left out, so get the version to expect from `append(stream)` first.

        It works with etcd too. Nested streams, and numbers from 10^12 on, are left out.
        """
        txn.append(stream)  # checks its type
        for name, number, lowest in (("after", after, 0), ("limit", limit, 0), ("page_size", page_size, 1)):
            if not isinstance(number, int) or number < lowest:
                raise InvalidOption(f"{name} must be a whole number of at least {lowest}, not {number!r}")
        if after + 1 < EVENTS_MAX:
            count = min(limit or EVENTS_MAX, EVENTS_MAX)
            async for event in EventStream(self._kv, stream, timeout).read(after, count, page_size):
                yield event


def _version_conflict(expected: int, key_read: GetResult) -> VersionConflict:
    version = key_read.kvs[0].version if key_read.kvs else 0
    return VersionConflict("the message's key", expected, version)


def _is_limit_on_keys(error: QuotaExceeded) -> bool:
    """Return whether the message has the form "kvstore: quota exceeded: ... 1000 keys; ..."."""
    exceeded_limit, _, _ = error.message.partition(";")
    return exceeded_limit.endswith(" keys")


def _check_expected(expected: object) -> None:
    if not hasattr(expected, "__index__"):
        raise InvalidOption(f"expected must be a whole number, not {expected!r}")

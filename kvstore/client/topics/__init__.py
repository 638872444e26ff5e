"""Publishing to topics and appending to event streams. Both are stored as ordinary keys (kvstore/common/topics.py)."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from kvstore.client import tracing, txn
from kvstore.client.calls import Calls
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import (
    ClientError,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
    QuotaExceeded,
    TooManyOperations,
    Unimplemented,
)
from kvstore.client.former_names import client_alias
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import warn
from kvstore.client.types import Bytes, TxnResult, to_bytes
from kvstore.common import topics
from kvstore.common.reserved import STREAM_KEYS, TOPIC_KEYS
from kvstore.pb.keys_pb2 import TopicsRequest
from kvstore.pb.rpc_pb2 import Compare, PutRequest

ID_SECONDS: Final = 600  # the minimum time for which a message id is deduplicated
_EVENT_DIGITS: Final = 16
# Event numbers stay below this bound, so their 16 digits begin with four zeros. The zeros distinguish events from most
# other keys under the stream's prefix.
_EVENTS_MAX: Final = 10**12
_PAGE: Final = 1000


class VersionConflict(PreconditionFailed):
    """A stream or a topic's key is at the version `actual` instead of `expected`. Nothing was written."""

    def __init__(self, what: str, expected: int, actual: int) -> None:
        super().__init__(f"{what} is at version {actual}, not at the expected version {expected}")
        self.expected = expected
        self.actual = actual
        self.args = (what, expected, actual)  # for pickle

    def __str__(self) -> str:
        return self.message


@dataclass(frozen=True, slots=True)
class Published:
    """The result of `Client.publish`."""

    revision: int  # the revision of the message
    repeated: bool  # the id was a duplicate, so nothing was published


class TopicCalls:
    """The part of `Client` that publishes to topics and event streams. It uses the client's keys and leases."""

    _calls: Calls
    _ids: tuple[int, float] = (0, 0.0)  # (lease for new message IDs, loop time at which to replace it)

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
        key: the ordering key. Messages with the same key are delivered in the order in which they were published.
        headers: string metadata that is delivered with the message.
        id: an idempotency key. Further messages with this id are dropped for at least ten minutes.
        expected: the number of messages that the key must already have. Raises `VersionConflict` otherwise.

        After an error with `outcome_unknown`, the message may have been published. With an `id`, it is safe to retry.
        """
        if not isinstance(id, str) and id is not None:
            raise InvalidOption(f"id must be a str, not {type(id).__name__}")
        if not isinstance(topic, str):
            raise InvalidOption(f"topic must be a str, not {type(topic).__name__}")
        if expected is not None:
            _check_expected(expected)
        store_key, body = txn._encode_message(topic, value, key, headers)
        # A batch could reorder concurrent messages, so keyed ones avoid it.
        if not (id or key) and expected is None and not tracing.is_in_trace():
            return Published(await self._calls.put_batched(store_key, body, timeout), False)
        put = PutRequest(key=store_key, value=body)
        with tracing.sending(put, self._calls):
            if id or expected is not None:
                return await self._publish_checked(topic, put, id, expected, timeout)
            result = await self._calls.mutate(lambda e: e.kv.Put, put, timeout)
            return Published(result.header.revision, repeated=False)

    async def _publish_checked(
        self, topic: str, put: PutRequest, id_: str, expected: int | None, timeout: float | None
    ) -> Published:
        when = [] if expected is None else [txn.version(put.key).equals(expected)]
        if not id_:
            done = await self._kv.txn(when, [put], [txn.get(put.key, keys_only=True)], timeout=timeout)
        else:
            done = await self._publish_once(topics.id_key(topic, id_), when, put, timeout)
            if not done.succeeded and (known := done.responses[0].kvs):  # type: ignore[union-attr]
                return Published(known[0].create_revision, repeated=True)
        if not done.succeeded:
            found = done.responses[-1].kvs  # type: ignore[union-attr]
            raise VersionConflict("the message's key", expected or 0, found[0].version if found else 0)
        return Published(done.header.revision, repeated=False)

    async def _publish_once(
        self, marker: bytes, when: list[Compare], put: PutRequest, timeout: float | None
    ) -> TxnResult:
        """Publish the message unless its id is already recorded in the key `marker`, so that a retry is safe."""
        while True:
            lease = await self._id_lease()
            reads = [txn.get(marker), *[txn.get(put.key, keys_only=True) for _ in when]]
            request = txn.txn([txn.version(marker).equals(0), *when], [put, txn.put(marker, lease=lease)], reads)
            try:
                return TxnResult.of(await self._calls.repeat(lambda e: e.kv.Txn, request, timeout))
            except NotFound:  # the lease expired while this process was suspended
                self._ids = (0, 0.0)
            except QuotaExceeded as error:
                limit = error.message.partition(";")[0]
                if not limit.endswith(" keys"):
                    raise
                raise QuotaExceeded(f"{error.message}; each message id counts as a key for 10 to 20 minutes") from None

    async def _id_lease(self) -> int:
        """Return the lease for message ID markers. A new lease with a 20-minute TTL is granted every 10 minutes."""
        now = asyncio.get_running_loop().time()
        if now >= self._ids[1]:
            self._ids = ((await self._kv.lease_grant(2 * ID_SECONDS)).id, now + ID_SECONDS)
        return self._ids[0]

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
        except Unimplemented:  # etcd, or an older member
            return await self._topics_by_ranges(timeout)
        return [name.decode(errors="replace") for name in names]

    async def _topics_by_ranges(self, timeout: float | None) -> list[str]:
        found: list[str] = []
        first = TOPIC_KEYS
        end = TOPIC_KEYS[:-1] + b"0"
        while kvs := (await self._kv.get(first, end, limit=1, keys_only=True, timeout=timeout)).kvs:
            name = kvs[0].key[len(TOPIC_KEYS) :].partition(b"/")[0]
            if topics.split_key(kvs[0].key) is not None:
                found.append(name.decode(errors="replace"))
            first = TOPIC_KEYS + name + b"0"  # skip the rest of this topic: "0" is the character after "/"
        return found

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
        them twice.
        """
        if not isinstance(stream, str | bytes):
            raise InvalidOption(f"stream must be a str, not {type(stream).__name__}")
        for event in events:
            if not isinstance(event, str | bytes):
                raise InvalidOption(f"each event must be an argument that is str or bytes, not {type(event).__name__}")
        if expected is not None:
            _check_expected(expected)
        append = partial(self._append, stream, events, expected, timeout)
        version_key = STREAM_KEYS + to_bytes(stream)
        try:
            return await append(version_key)
        except PermissionDenied:
            last = await append(None)
        warn(f"without readwrite on {STREAM_KEYS.decode()}STREAM, the numbers of a stream's deleted events are reused")
        return last

    async def _append(
        self,
        stream: str,
        events: Sequence[Bytes],
        expected: int | None,
        timeout: float | None,
        version_key: bytes | None,
    ) -> int:
        """Append the events. The version is also stored at `version_key`, so that it survives deleting events."""
        while True:  # the loop repeats only if a concurrent append has succeeded
            stored = [] if version_key is None else (await self._kv.get(version_key, timeout=timeout)).kvs
            last = await self._last_event(stream, timeout)
            if stored and stored[0].value.isdigit():
                last = max(last, int(stored[0].value))
            if expected is not None and expected != last:
                raise VersionConflict(f"stream {stream}", expected, last)
            if not events:
                return last
            when = [txn.version(_event_key(stream, last + 1)).equals(0)]
            puts = [txn.put(_event_key(stream, last + 1 + at), event) for at, event in enumerate(events)]
            version = []
            if version_key is not None:
                when.append(txn.mod_revision(version_key).equals(stored[0].mod_revision if stored else 0))
                version.append(txn.put(version_key, str(last + len(events))))
            try:
                done = await self._kv.txn(when, [*puts, *version], timeout=timeout)
            except TooManyOperations:  # the events may still fit by themselves
                if (done := await self._kv.txn(when, puts, timeout=timeout)).succeeded:
                    try:
                        await self._kv.txn(when[1:], version, timeout=timeout)
                    except ClientError as error:  # raising would make the caller append the events again
                        warn(f"the events were appended, but only the next append stores the stream's version: {error}")
            if done.succeeded:
                return last + len(events)

    async def _last_event(self, stream: str, timeout: float | None) -> int:
        first = _event_key(stream, 0)
        end = _event_key(stream, _EVENTS_MAX)
        limit = 1
        while kvs := (
            await self._kv.get(first, end, order="descend", limit=limit, keys_only=True, timeout=timeout)
        ).kvs:
            for kv in kvs:
                if len(kv.key) == len(first) and kv.key[-_EVENT_DIGITS:].isdigit():
                    return int(kv.key[-_EVENT_DIGITS:])
            end = kvs[-1].key
            limit = _PAGE
        return 0


def _check_expected(expected: object) -> None:
    if not hasattr(expected, "__index__"):
        raise InvalidOption(f"expected must be a whole number, not {expected!r}")


def _event_key(stream: str, number: int) -> bytes:
    return to_bytes(stream) + f"/{number:0{_EVENT_DIGITS}}".encode()


__getattr__ = client_alias(__name__)  # provides `TopicClient`

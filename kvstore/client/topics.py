"""Publishing to topics, and streams of events. Both are ordinary keys (kvstore/common/topics.py)."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvstore.client import txn
from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.client.history import HistoryClient
from kvstore.client.types import Bytes, TxnResult, to_bytes
from kvstore.common import topics
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.pb.rpc_pb2 import Compare, PutRequest

ID_SECONDS: Final = 600  # how long the id of a message is remembered at least
_EVENT_DIGITS: Final = 16


@dataclass(frozen=True, slots=True)
class Published:
    revision: int  # which the message has made
    repeated: bool  # it had been published before, and was not again


class TopicClient(HistoryClient):
    """Client, as far as topics and streams are concerned."""

    _ids: tuple[int, float] = (0, 0.0)  # the lease of the ids that are published now, and until when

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
        """Publish a message. In a transaction with other changes, use `txn.message`.

        topic, value: where to, and what.
        key: messages with the same one are read in the order in which they came.
        headers: texts by name, which come with the message.
        id: a message with this id is published once, however often this is called within ten minutes.
        expected: how many messages of the key there have to be. Raises PreconditionFailed if there are others.

        If the error says `outcome_unknown`, the message may have been published: with an id, call it again.
        """
        put = txn.message(topic, value, key=key, headers=headers)
        if not id and expected is None:
            result = await self._calls.mutate(lambda e: e.kv.Put, put, timeout)
            return Published(result.header.revision, repeated=False)
        when = [] if expected is None else [txn.version(put.key).equals(expected)]
        if not id:
            done = await self.txn(when, [put], timeout=timeout)
        else:
            done = await self._publish_once(topics.id_key(topic, id), when, put, timeout)
            if not done.succeeded and (known := done.responses[0].kvs):  # type: ignore[union-attr]
                return Published(known[0].create_revision, repeated=True)
        if not done.succeeded:
            raise PreconditionFailed(f"there are other messages of the key than the {expected} that were expected")
        return Published(done.header.revision, repeated=False)

    async def _publish_once(
        self, marker: bytes, when: list[Compare], put: PutRequest, timeout: float | None
    ) -> TxnResult:
        """May be sent again, and is, until a member has answered."""
        while True:
            lease = await self._id_lease()
            request = txn.txn(
                [txn.version(marker).equals(0), *when], [put, txn.put(marker, lease=lease)], [txn.get(marker)]
            )
            try:
                return TxnResult.of(await self._calls.repeat(lambda e: e.kv.Txn, request, timeout))
            except NotFound:  # the lease has ended, while this process was asleep
                self._ids = (0, 0.0)

    async def _id_lease(self) -> int:
        """Ids are forgotten with it. Each lease takes those of ten minutes, and lives for ten more."""
        now = asyncio.get_running_loop().time()
        if now >= self._ids[1]:
            self._ids = ((await self.lease_grant(2 * ID_SECONDS)).id, now + ID_SECONDS)
        return self._ids[0]

    async def topics(self, *, timeout: float | None = None) -> list[str]:
        """The names of all topics that have messages."""
        found: list[str] = []
        first, end = TOPIC_KEYS, TOPIC_KEYS[:-1] + b"0"
        while kvs := (await self.get(first, end, limit=1, keys_only=True, timeout=timeout)).kvs:
            name = kvs[0].key[len(TOPIC_KEYS) :].partition(b"/")[0]
            if topics.split_key(kvs[0].key) is not None:
                found.append(name.decode(errors="replace"))
            first = TOPIC_KEYS + name + b"0"  # the character after "/"
        return found

    async def append(
        self, stream: str, *events: Bytes, expected: int | None = None, timeout: float | None = None
    ) -> int:
        """Add events to a stream, all or none. Returns the number of the last one.

        stream: events are keys below it, "STREAM/0000000000000001" and so on, and stay until they are deleted.
        events: what has happened, in order.
        expected: the number of the last event that is known. Raises PreconditionFailed if there are others since.

        If the error says `outcome_unknown`, they may have been added: with `expected`, they are not added twice.
        """
        while True:
            last = await self._last_event(stream) if expected is None else expected
            when = [txn.version(_event_key(stream, last + 1)).equals(0)]
            if last:
                when.append(txn.version(_event_key(stream, last)).greater(0))
            puts = [txn.put(_event_key(stream, last + 1 + at), event) for at, event in enumerate(events)]
            if (await self.txn(when, puts, timeout=timeout)).succeeded:
                return last + len(events)
            if expected is not None:
                raise PreconditionFailed(f"event {expected} is not the last one of {stream}")

    async def _last_event(self, stream: str) -> int:
        found = await self.get(f"{stream}/", prefix=True, order="descend", limit=1, keys_only=True)
        return int(found.kvs[0].key.rpartition(b"/")[2]) if found.kvs else 0


def _event_key(stream: str, number: int) -> bytes:
    return to_bytes(f"{stream}/{number:0{_EVENT_DIGITS}}")

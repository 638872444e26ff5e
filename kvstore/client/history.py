"""The past of the keys: what has changed, and what there was, also before the compact revision.

    yesterday = await client.state_at("config/", prefix=True, time=datetime.now(UTC) - timedelta(days=1))
    async for kv in yesterday: ...
    async for one in await client.diff("config/", prefix=True, from_revision=yesterday.revision): ...

Only kvstore has this, etcd does not. A time is a datetime with a time zone, or nanoseconds since 1970. If a stream
breaks, another member goes on behind the last item.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Generic, Literal, TypeAlias, TypeVar, final

from kvstore.client.calls import Calls, Stream
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import Unavailable, Unimplemented
from kvstore.client.kv import KvClient
from kvstore.client.types import Bytes, Change, KeyValue, key_range, to_bytes
from kvstore.pb import history_pb2 as pb

T = TypeVar("T")

Time: TypeAlias = datetime | int
ChangeKind: TypeAlias = Literal["PUT", "DELETE"]
Ages: TypeAlias = dict[bytes, timedelta]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def nanoseconds(time: Time | None) -> int:
    """As requests carry a time; 0 for None."""
    if not isinstance(time, datetime):
        return time or 0
    if time.tzinfo is None:
        raise ValueError(f"{time} has no time zone")
    return (time - _EPOCH) // timedelta(microseconds=1) * 1000


@dataclass(frozen=True, slots=True)
class Difference:
    """A key that has another value at two points, or exists only at one of them."""

    before: KeyValue | None
    after: KeyValue | None

    @property
    def key(self) -> bytes:
        kv = self.after or self.before
        assert kv is not None
        return kv.key


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """Everything that there was when `follow` began has been delivered, up to this revision."""

    revision: int


@final
@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """How much of the history is kept, and what it takes."""

    size: int | None  # bytes of changes that compactions have hidden; None: any number
    age: timedelta | None  # None: any age
    is_default: bool  # nobody has set it: it follows from the quota
    bytes: int  # that it takes now
    first_revision: int  # the oldest state that is known
    first_time_ns: int  # when it was made; 0: nobody knows
    disk_bytes: int  # of the whole store on the member that has answered
    disk_full: timedelta | None  # how soon, if all goes on like this; None: not at all
    prefixes: Ages  # keys with another age
    whole_revision: int  # the oldest state that is known of all keys


HistoryBudget = HistoryRetention  # the former name


@final
class Past(Generic[T]):
    """Keys or differences in key order. Can be iterated over once."""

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
        self._items = items
        self._stream: Stream | None = None
        self._left = request.limit
        self.more = False  # after the iteration: the limit cut the answer short

    async def open(self) -> Any:
        """Returns the first message, which says of which revisions the answer is."""
        self._stream = await self._calls.open(self._method, self._request, self._timeout)
        return self._stream.message

    async def __aiter__(self) -> AsyncIterator[T]:
        while True:
            assert self._stream is not None, "iterated over twice"
            stream, self._stream = self._stream, None
            last = b""
            try:
                async with aclosing(stream.messages(self._timeout)) as messages:
                    async for message in messages:
                        self.more = message.more
                        for item in self._items(message):
                            last = item.key  # type: ignore[attr-defined]
                            self._left -= 1
                            yield item
                return
            except Unavailable:
                if not last:
                    raise
                if not self._request.range_end:
                    return
                if self._request.limit and not self._left:
                    self.more = True  # perhaps: nobody has said that it was all
                    return
                self._request.key, self._request.limit = last + b"\0", max(self._left, 0)
                await self.open()


@final
@dataclass(frozen=True, slots=True)
class PastKeys:
    """The keys of a range as they were at a revision."""

    revision: int
    time_ns: int  # when it was made; 0: nobody knows
    kvs: Past[KeyValue]

    def __aiter__(self) -> AsyncIterator[KeyValue]:
        return aiter(self.kvs)


@final
@dataclass(frozen=True, slots=True)
class Differences:
    """What is different at `to_revision` from `from_revision`."""

    from_revision: int
    to_revision: int
    from_time_ns: int
    to_time_ns: int
    items: Past[Difference]

    def __aiter__(self) -> AsyncIterator[Difference]:
        return aiter(self.items)


class HistoryClient(KvClient):
    """Users make a Client, which has all of this."""

    def history(
        self,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        from_revision: int = 0,
        to_revision: int = 0,
        limit: int = 0,
        serializable: bool = False,
        timeout: float | None = None,
        backwards: bool = False,
        user: str = "",
        only: ChangeKind | None = None,
        from_time: Time | None = None,
        to_time: Time | None = None,
        after: Change | tuple[int, int] | None = None,
    ) -> AsyncIterator[Change]:
        """Read every change, oldest first, including those before the compact revision. Needs kvstore.

        key, range_end, prefix, from_key: which keys, as for `get`; "" means all.
        from_revision, to_revision, from_time, to_time: leave out what was before the one or after the other.
        limit: return at most so many changes; 0: all.
        serializable: take what the asked member has, which may be out of date.
        timeout: seconds for each part of the answer.
        backwards: begin with the newest change.
        user: leave out the changes of other users.
        only: "PUT" or "DELETE" leaves out the other changes.
        after: begin behind this change, the last one of the page before, or behind this (revision, sub).

        If the connection breaks, it goes on at another member.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.ReadHistoryRequest(
            key=first, range_end=end, from_revision=from_revision, to_revision=to_revision, serializable=serializable
        )
        if isinstance(after, Change):
            after = after.revision, after.sub
        filters = pb.ReadHistoryRequest(
            backwards=backwards,
            user=user,
            kind=pb.Change.Kind.Value(only or "ANY"),
            from_time=nanoseconds(from_time),
            to_time=nanoseconds(to_time),
            after=None if after is None else pb.Place(revision=after[0], sub=after[1]),
        )
        request.MergeFrom(filters)
        return self._changes(request, limit, timeout or self._calls.timeout, needs_new=bool(filters.ByteSize()))

    async def _changes(
        self, request: pb.ReadHistoryRequest, limit: int, timeout: float, *, needs_new: bool
    ) -> AsyncIterator[Change]:
        """needs_new: members of earlier versions would not do what is asked."""
        yielded = at_revision = revision = 0  # changes so far: all, and those of `revision`, the last one
        while True:
            # The server begins with a whole revision, so what was already yielded of it comes again and is skipped.
            request.limit = limit - yielded + at_revision if limit else 0
            skip, before = at_revision, yielded
            stream = await self._calls.open(lambda e: e.history.Read, request, timeout)
            try:
                async with aclosing(stream.messages(timeout)) as messages:
                    async for message in messages:
                        if needs_new and not message.last_revision:
                            raise Unimplemented("the member is of an earlier version, which only reads forwards")
                        for change in map(Change.of, message.changes):
                            if skip:
                                skip -= 1
                                continue
                            at_revision = at_revision + 1 if change.revision == revision else 1
                            revision = change.revision
                            yielded += 1
                            yield change
                return
            except Unavailable:
                if yielded == before:
                    raise
                if request.backwards:
                    request.to_revision = revision
                else:
                    request.from_revision = revision

    async def state_at(
        self,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        revision: int = 0,
        time: Time | None = None,
        prefix: bool = False,
        from_key: bool = False,
        limit: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
        timeout: float | None = None,
    ) -> PastKeys:
        """Read keys as they were at a revision or a time, also before the compact revision. Needs kvstore.

        key, range_end, prefix, from_key: which keys, as for `get`; "" means all.
        revision, time: give one of them, or neither for now.
        limit: return at most so many keys; 0: all. `kvs.more` of the result says then whether there are others.
        keys_only: return no values.
        serializable: take what the asked member has, which may be out of date.
        timeout: seconds for each part of the answer.

        Iterate over the result with `async for`. Its `revision` says what it shows.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.StateAtRequest(
            key=first,
            range_end=end,
            revision=revision,
            time=nanoseconds(time),
            limit=limit,
            keys_only=keys_only,
            serializable=serializable,
        )
        timeout = timeout or self._calls.timeout
        kvs = Past(self._calls, lambda e: e.history.StateAt, request, timeout, _kvs)
        head = await kvs.open()
        request.revision, request.time = head.revision, 0
        return PastKeys(head.revision, head.time, kvs)

    async def diff(
        self,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        from_revision: int = 0,
        from_time: Time | None = None,
        to_revision: int = 0,
        to_time: Time | None = None,
        prefix: bool = False,
        from_key: bool = False,
        limit: int = 0,
        serializable: bool = False,
        timeout: float | None = None,
    ) -> Differences:
        """Compare keys at two points in time: which have another value, are new or are gone? Needs kvstore.

        key, range_end, prefix, from_key: which keys, as for `get`; "" means all.
        from_revision, from_time: the first point; give one of them.
        to_revision, to_time: the second point, which may be the older one; neither: now.
        limit: return at most so many keys; 0: all. `items.more` of the result says then whether there are others.
        serializable: take what the asked member has, which may be out of date.
        timeout: seconds for each part of the answer.

        Iterate over the result with `async for`. Its `from_revision` and `to_revision` say what was compared.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.DiffRequest(
            key=first,
            range_end=end,
            from_revision=from_revision,
            from_time=nanoseconds(from_time),
            to_revision=to_revision,
            to_time=nanoseconds(to_time),
            limit=limit,
            serializable=serializable,
        )
        timeout = timeout or self._calls.timeout
        items = Past(self._calls, lambda e: e.history.Diff, request, timeout, _differences)
        head = await items.open()
        request.from_revision, request.to_revision = head.from_revision, head.to_revision
        request.from_time = request.to_time = 0
        return Differences(head.from_revision, head.to_revision, head.from_time, head.to_time, items)

    async def history_retention(self, *, timeout: float | None = None) -> HistoryRetention:
        """Ask how much of the history is kept, since when, and what it takes. Needs kvstore."""
        return await self._retention(pb.HistoryBudgetRequest(), timeout)

    async def set_history_retention(
        self,
        size: int | None = None,
        age: timedelta | None = None,
        *,
        prefixes: Mapping[str, timedelta] | Mapping[bytes, timedelta] | None = None,
        timeout: float | None = None,
    ) -> HistoryRetention:
        """Change how much of the history is kept. What exceeds the budget is forgotten for ever, the oldest first.

        size: bytes of changes that compactions have hidden; 0: forget them at once.
        age: forget what is older.
        prefixes: keys that have another age, shorter or longer. The longest prefix of a key counts.

        With none of them, everything is kept. What can still be read by its revision is never forgotten.
        """
        seconds = None if age is None else round(age.total_seconds())
        budget = pb.HistoryBudget(bytes=size, age_seconds=seconds)
        if prefixes:
            known = await self._calls.read(lambda e: e.history.Budget, pb.HistoryBudgetRequest(), timeout)
            if not known.whole_revision:
                raise Unimplemented("the member is of an earlier version, which gives all keys the same age")
            for prefix, own in prefixes.items():
                budget.prefixes.add(prefix=to_bytes(prefix), age_seconds=round(own.total_seconds()))
        return await self._retention(pb.HistoryBudgetRequest(budget=budget), timeout)

    history_budget = history_retention  # the former name
    set_history_budget = set_history_retention  # the former name

    async def history_digest(
        self, endpoint: str, from_revision: int, to_revision: int, *, timeout: float | None = None
    ) -> bytes:
        """SHA-256 over the changes from `from_revision` to `to_revision`, as one member has them. Needs kvstore.

        endpoint: the member. All have the same, if their disks are in order.
        """
        request = pb.HistoryDigestRequest(from_revision=from_revision, to_revision=to_revision)
        return (await self._calls.read(lambda e: e.history.Digest, request, timeout, endpoint)).sha256

    async def _retention(self, request: pb.HistoryBudgetRequest, timeout: float | None) -> HistoryRetention:
        found = await self._calls.repeat(lambda e: e.history.Budget, request, timeout)
        budget = found.budget
        return HistoryRetention(
            size=budget.bytes if budget.HasField("bytes") else None,
            age=timedelta(seconds=budget.age_seconds) if budget.HasField("age_seconds") else None,
            is_default=found.is_default,
            bytes=found.bytes,
            first_revision=found.first_revision,
            first_time_ns=found.first_time,
            disk_bytes=found.disk_bytes,
            disk_full=timedelta(seconds=found.full_seconds) if found.full_seconds else None,
            prefixes={one.prefix: timedelta(seconds=one.age_seconds) for one in budget.prefixes},
            whole_revision=found.whole_revision or found.first_revision,
        )

    async def follow(
        self,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        from_revision: int = 0,
        from_time: Time | None = None,
        user: str = "",
        only: ChangeKind | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[Change | CaughtUp, None]:
        """Read every change from a point on, then CaughtUp, and then each new change as it comes. Needs kvstore.

        key, range_end, prefix, from_key: which keys, as for `get`; "" means all.
        from_revision, from_time: where to begin; neither: with the first change.
        user: leave out the changes of other users.
        only: "PUT" or "DELETE" leaves out the other changes.
        timeout: after how many seconds without any member Unavailable is raised.

        When another member has to go on, nothing is left out and nothing comes twice.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.FollowRequest(
            key=first,
            range_end=end,
            from_revision=from_revision,
            from_time=nanoseconds(from_time),
            user=user,
            kind=pb.Change.Kind.Value(only or "ANY"),
        )
        async with aclosing(follow_lists(self._calls, request, timeout or self._calls.timeout)) as lists:
            async for found in lists:
                for one in found:
                    yield one


async def follow_lists(
    calls: Calls, request: pb.FollowRequest, timeout: float
) -> AsyncGenerator[list[Change | CaughtUp], None]:
    """What `Client.follow` gives, in a list for each message of a member."""
    last, caught_up = (0, 0), False
    now = asyncio.get_running_loop().time
    heard = -math.inf  # when a member has last answered
    while True:
        try:
            stream = await calls.open(lambda e: e.history.Follow, request, timeout)
        except Unavailable:
            if now() >= heard + timeout:
                raise
            continue
        try:
            async with aclosing(stream.messages(timeout)) as messages:
                async for message in messages:
                    heard = now()
                    new = [one for one in map(Change.of, message.changes) if (one.revision, one.sub) > last]
                    if new:
                        last = new[-1].revision, new[-1].sub
                        yield [*new]
                    if message.revision:
                        request.from_revision, request.from_time = message.revision + 1, 0
                    if message.caught_up and not caught_up:
                        caught_up = True
                        yield [CaughtUp(message.revision)]
        except Unavailable:
            continue


def _kvs(message: pb.StateAtResponse) -> Iterable[KeyValue]:
    return map(KeyValue.of, message.kvs)


def _differences(message: pb.DiffResponse) -> Iterable[Difference]:
    for one in message.differences:
        yield Difference(
            KeyValue.of(one.before) if one.HasField("before") else None,
            KeyValue.of(one.after) if one.HasField("after") else None,
        )

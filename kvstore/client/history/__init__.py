"""Reading the history: past changes and past states, including those before the compact revision.

    yesterday = await client.state_at("config/", prefix=True, time=datetime.now(UTC) - timedelta(days=1))
    async for kv in yesterday: ...
    async for one in await client.diff("config/", prefix=True, from_revision=yesterday.revision): ...

etcd does not have these calls. A time is a timezone-aware datetime or Unix time in nanoseconds. If a stream breaks, it
resumes on another member after the last item.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Generic, Literal, TypeAlias, TypeVar, final

from kvstore.client.calls import BREAKS_MAX, Calls, Stream
from kvstore.client.calls.endpoints import Endpoint, wait_for_quota
from kvstore.client.calls.silence import SILENT_SECONDS
from kvstore.client.errors import DeadlineExceeded, QuotaExceeded, RevisionError, Unavailable, Unimplemented
from kvstore.client.former_names import client_alias
from kvstore.client.logs import warn
from kvstore.client.types import Bytes, Change, KeyValue, key_range, to_bytes
from kvstore.pb import history_pb2 as pb

T = TypeVar("T")

Time: TypeAlias = datetime | int
ChangeKind: TypeAlias = Literal["PUT", "DELETE"]
Ages: TypeAlias = dict[bytes, timedelta]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def nanoseconds(time: Time | None) -> int:
    """Convert a time to Unix nanoseconds, or None to 0."""
    if not isinstance(time, datetime):
        return time or 0
    if time.tzinfo is None:
        raise ValueError(f"{time} has no time zone")
    return (time - _EPOCH) // timedelta(microseconds=1) * 1000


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


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """Marks that `follow` has caught up: it has delivered all changes up to this revision."""

    revision: int


@final
@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """The history's retention policy and current size."""

    size: int | None  # the limit in bytes for compacted changes, or None for no limit
    age: timedelta | None  # the maximum age, or None for no limit
    is_default: bool  # True if no policy was set, so that `size` is derived from the quota
    bytes: int  # the current size of the history
    first_revision: int  # the oldest retained revision
    first_time_ns: int  # Unix time of that revision, or 0 if it is unknown
    disk_bytes: int  # the size of the whole store on the serving member
    disk_full: (
        timedelta | None
    )  # the time until the disk is full at the current growth rate, or None if it will not fill
    prefixes: Ages  # the maximum age by key prefix
    whole_revision: int  # the oldest revision that is retained for all keys
    unread_size: int | None = None  # extra bytes allowed for unread messages; None if the member is too old


HistoryBudget = HistoryRetention  # the former name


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
        self._items = items
        self._stream: Stream | None = None
        self._left = request.limit
        self.more = False  # set after iteration if the limit truncated the result

    async def open(self) -> Any:
        """Open the stream and return its first message, which names the revisions being read."""
        self._stream = await self._calls.open(self._method, self._request, self._timeout)
        warn(self._stream.message.warning)
        return self._stream.message

    async def __aiter__(self) -> AsyncIterator[T]:
        breaks = 0
        while True:
            assert self._stream is not None, "iterated over twice"
            stream = self._stream
            self._stream = None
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
                if (breaks := 0 if last else breaks + 1) >= BREAKS_MAX:
                    raise
                if not last:
                    await self.open()
                    continue
                if not self._request.range_end:
                    return
                if self._request.limit and not self._left:
                    self.more = True  # the stream broke just at the limit, so assume that more keys follow
                    return
                self._request.key, self._request.limit = last + b"\0", max(self._left, 0)
                await self.open()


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


class HistoryCalls:
    """The part of `Client` that reads the history and sets its retention policy."""

    _calls: Calls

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
        only_readable: bool = False,
        backwards: bool = False,
        user: str = "",
        only: ChangeKind | None = None,
        from_time: Time | None = None,
        to_time: Time | None = None,
        after: Change | tuple[int, int] | None = None,
    ) -> AsyncIterator[Change]:
        """Iterate over past changes, oldest first, including compacted ones that are retained. Not in etcd.

        key, range_end, prefix, from_key: the keys to read, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        from_revision, to_revision, from_time, to_time: return only changes within these inclusive bounds.
        limit: the maximum number of changes, or 0 for no limit.
        serializable: read the member's local state, which may be stale.
        timeout: the seconds to wait for each part of the response.
        backwards: start with the newest change.
        user: return only changes made by this user.
        only: "PUT" or "DELETE" to return only changes of that type.
        after: start after this change or (revision, sub), for pagination.

        If the connection breaks, the stream resumes on another member.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.ReadHistoryRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
            from_revision=from_revision,
            to_revision=to_revision,
            serializable=serializable,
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
        return self._changes(request, limit, timeout or self._calls.timeout, has_filters=bool(filters.ByteSize()))

    async def _changes(
        self, request: pb.ReadHistoryRequest, limit: int, timeout: float, *, has_filters: bool
    ) -> AsyncIterator[Change]:
        """Yield the changes. `has_filters` means that the request has fields that older members would ignore."""
        # `yielded` counts all changes so far. `at_revision` counts those that belong to the latest `revision`.
        yielded = at_revision = revision = breaks = 0
        while True:
            # A resumed stream restarts at the beginning of a revision. Raise the limit to allow for the repeated
            # changes, which are skipped.
            request.limit = limit - yielded + at_revision if limit else 0
            skip = at_revision
            before = yielded
            stream = await self._calls.open(lambda e: e.history.Read, request, timeout)
            try:
                async with aclosing(stream.messages(timeout)) as messages:
                    async for message in messages:
                        if has_filters and not message.last_revision:
                            raise Unimplemented(
                                "the member runs an earlier version that does not support history filters"
                            )
                        warn(message.warning)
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
                if limit and yielded == limit:
                    return
                if (breaks := breaks + 1 if yielded == before else 0) >= BREAKS_MAX:
                    raise
                if revision and request.backwards:
                    request.to_revision = revision
                elif revision:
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
        only_readable: bool = False,
    ) -> PastKeys:
        """Read keys as of a past revision or time, even before the compact revision. Not in etcd.

        key, range_end, prefix, from_key: the keys to read, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        revision, time: the point to read at. Give one of them, or neither for the current state.
        limit: the maximum number of keys, or 0 for no limit. The result's `kvs.more` is True if keys were omitted.
        keys_only: omit the values.
        serializable: read the member's local state, which may be stale.
        timeout: the seconds to wait for each part of the response.

        Iterate over the result with `async for`. Its `revision` is the revision that was read.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.StateAtRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
            revision=revision,
            time=nanoseconds(time),
            limit=limit,
            keys_only=keys_only,
            serializable=serializable,
        )
        timeout = timeout or self._calls.timeout
        kvs = Past(self._calls, lambda e: e.history.StateAt, request, timeout, lambda m: map(KeyValue.of, m.kvs))
        head = await kvs.open()
        request.revision = head.revision
        request.time = 0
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
        only_readable: bool = False,
    ) -> Differences:
        """Return the keys that were changed, created or deleted between two points in time. Not in etcd.

        key, range_end, prefix, from_key: the keys to compare, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        from_revision, from_time: the first point. Give one of them.
        to_revision, to_time: the second point, which may be the earlier one. The default is the current state.
        limit: the maximum number of keys, or 0 for no limit. The result's `items.more` is True if keys were omitted.
        serializable: read the member's local state, which may be stale.
        timeout: the seconds to wait for each part of the response.

        Iterate over the result with `async for`. Its `from_revision` and `to_revision` are the compared revisions.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.DiffRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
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
        """Return the history's retention policy, size and oldest revision. Not in etcd."""
        return await self._retention(pb.HistoryBudgetRequest(), timeout)

    async def set_history_retention(
        self,
        size: int | None = None,
        age: timedelta | None = None,
        *,
        prefixes: Mapping[str, timedelta] | Mapping[bytes, timedelta] | None = None,
        timeout: float | None = None,
    ) -> HistoryRetention:
        """Replace the retention policy. Changes beyond its limits are pruned permanently, oldest first.

        size: the limit in bytes for compacted changes. With 0, changes are pruned as soon as they are compacted.
        age: the maximum age of a change.
        prefixes: a shorter or longer maximum age by key prefix. The longest matching prefix applies.

        A limit or a prefix that is left out is removed, so without arguments everything is retained. Revisions that
        have not been compacted are never pruned.
        """
        seconds = None if age is None else round(age.total_seconds())
        budget = pb.HistoryBudget(bytes=size, age_seconds=seconds)
        if prefixes:
            for prefix, prefix_age in prefixes.items():
                budget.prefixes.add(prefix=to_bytes(prefix), age_seconds=round(prefix_age.total_seconds()))
        return await self._retention(pb.HistoryBudgetRequest(budget=budget), timeout)

    async def set_unread_retention(self, size: int, *, timeout: float | None = None) -> HistoryRetention:
        """Set how much history is kept beyond the retention policy for messages that subscriptions have not read.

        size: the limit in bytes. A subscription that is further behind gets a gap. With 0, pruning never waits.
        """
        found = await self._retention(pb.HistoryBudgetRequest(unread_bytes=size), timeout)
        if found.unread_size is None:
            raise Unimplemented("the member runs an earlier version that does not keep unread messages")
        return found

    history_budget = history_retention  # the former name
    set_history_budget = set_history_retention  # the former name

    async def history_digest(
        self, endpoint: str, from_revision: int, to_revision: int, *, timeout: float | None = None
    ) -> bytes:
        """Return a member's SHA-256 digest of the changes from `from_revision` to `to_revision`. Not in etcd.

        endpoint: the address of the member. Different digests on two members indicate corruption.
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
            unread_size=found.unread_bytes if found.HasField("unread_bytes") else None,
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
        only_readable: bool = False,
    ) -> AsyncGenerator[Change | CaughtUp, None]:
        """Iterate over past changes, then `CaughtUp`, then new changes as they happen. Not in etcd.

        key, range_end, prefix, from_key: the keys to read, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        from_revision, from_time: where to start. The default is the first change.
        user: return only changes made by this user.
        only: "PUT" or "DELETE" to return only changes of that type.
        timeout: the seconds without a reachable member after which `Unavailable` is raised.

        After a failover, the stream resumes without gaps or duplicates. If the user's quota has no room for the
        stream, the start raises `QuotaExceeded`, whereas a stream that resumes waits for room. Raises `RevisionError`
        if changes were pruned, or if the cluster's revision has gone back. It warns if only a topic's limit has pruned.
        """
        first, end = key_range(key, range_end, prefix or not key, from_key)
        request = pb.FollowRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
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
    calls: Calls, request: pb.FollowRequest, timeout: float, seen: int = 0, report: Callable[[str], object] = warn
) -> AsyncGenerator[list[Change | CaughtUp], None]:
    """Yield the items of `Client.follow`, in one list per response message. The cluster has reached revision `seen`."""
    last = (0, 0)
    caught_up = False
    now = asyncio.get_running_loop().time
    responded_at = -math.inf  # the time of the last response
    stretch = 1  # doubles with each timeout, since a large message may need longer on a slow link
    while True:
        stream = await _open_follow(calls, request, timeout, responded_at)
        opened_at = now()
        silence = stretch * SILENT_SECONDS if calls.may_have_alternative else timeout  # a member responds each second
        try:
            async with aclosing(stream.messages(min(silence, timeout))) as messages:
                async for message in messages:
                    responded_at = now()
                    if responded_at > opened_at + silence:
                        stretch = 1
                    if 0 < message.header.revision < seen:
                        raise RevisionError(f"the cluster has gone back from revision {seen}, as after a restore")
                    seen = max(seen, message.header.revision)
                    report(message.warning)
                    new = [one for one in map(Change.of, message.changes) if (one.revision, one.sub) > last]
                    if new:
                        last = new[-1].revision, new[-1].sub
                        yield [*new]
                    if message.revision:
                        request.from_revision = message.revision + 1
                        request.from_time = 0
                    if message.caught_up and not caught_up:
                        caught_up = True
                        yield [CaughtUp(message.revision)]
        except DeadlineExceeded:
            stretch *= 2
        except Unavailable:
            if calls.is_closed:
                raise


async def _open_follow(calls: Calls, request: pb.FollowRequest, timeout: float, responded_at: float) -> Stream:
    now = asyncio.get_running_loop().time
    while True:
        try:
            return await calls.open(lambda e: e.history.Follow, request, timeout, is_prompt=True)
        except QuotaExceeded as error:
            if responded_at == -math.inf:
                raise
            await wait_for_quota(error)  # the broken stream may still count towards the quota
            responded_at = now()
        except Unavailable:
            if calls.is_closed or now() >= responded_at + timeout:
                raise


def _differences(message: pb.DiffResponse) -> Iterable[Difference]:
    for one in message.differences:
        yield Difference(
            KeyValue.of(one.before) if one.HasField("before") else None,
            KeyValue.of(one.after) if one.HasField("after") else None,
            one.before_ttl_ms / 1000 if one.HasField("before_ttl_ms") else None,
            one.after_ttl_ms / 1000 if one.HasField("after_ttl_ms") else None,
        )


__getattr__ = client_alias(__name__)  # provides `HistoryClient`

"""The client's calls that read the history and set its retention policy."""

from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, TypeAlias

from kvstore.client.calls import Calls
from kvstore.client.errors import PreconditionFailed
from kvstore.client.history.changes import read_changes
from kvstore.client.history.following import CaughtUp, follow_lists
from kvstore.client.history.missing import report_for
from kvstore.client.history.retention import HistoryRetention, KeptHistory, PolicyChange
from kvstore.client.history.states import Differences, Past, PastKeys, differences_in, keys_in
from kvstore.client.types import Bytes, Change, key_range, to_bytes
from kvstore.common.queues.topics import topic_key
from kvstore.errors import POLICY_CHANGED
from kvstore.pb import history_pb2 as pb

ChangeKind: TypeAlias = Literal["PUT", "DELETE"]
Time: TypeAlias = datetime | int  # a datetime with a time zone, or Unix time in nanoseconds

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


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

        If changes are known to be missing, it returns what is left, and warns. If it finds nothing in a pruned history,
        it warns where that begins. A start that the retention policy has pruned raises `RevisionError`. If the
        connection breaks, the stream resumes on another member.
        """
        first, end = _selected_range(key, range_end, prefix, from_key)
        request = pb.ReadHistoryRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
            from_revision=from_revision,
            to_revision=to_revision,
            serializable=serializable,
            backwards=backwards,
            user=user,
            kind=_wire_kind(only),
            from_time=nanoseconds(from_time),
            to_time=nanoseconds(to_time),
            after=_wire_offset(after),
        )
        return read_changes(self._calls, request, limit, timeout or self._calls.timeout)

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
        partial: bool = False,
    ) -> PastKeys:
        """Read keys as of a past revision or time, even before the compact revision. Not in etcd.

        key, range_end, prefix, from_key: the keys to read, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        revision, time: the point to read at. Give one of them, or neither for the current state.
        limit: the maximum number of keys, or 0 for no limit. The result's `kvs.more` is True if keys were omitted.
        keys_only: omit the values.
        serializable: read the member's local state, which may be stale.
        timeout: the seconds to wait for each part of the response.
        partial: if a topic's limit has pruned some of the keys, omit them and warn, instead of raising `RevisionError`.

        Iterate over the result with `async for`. Its `revision` is the revision that was read.
        """
        first, end = _selected_range(key, range_end, prefix, from_key)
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
        kvs = Past(self._calls, lambda e: e.history.StateAt, request, timeout, keys_in, report_for(partial=partial))
        head = await kvs.open()

        # Pin the request to this revision, so that a stream that is reopened after a failure reads the same state.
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
        partial: bool = False,
    ) -> Differences:
        """Return the keys that were changed, created or deleted between two points in time. Not in etcd.

        key, range_end, prefix, from_key: the keys to compare, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        from_revision, from_time: the first point. Give one of them.
        to_revision, to_time: the second point, which may be the earlier one. The default is the current state.
        limit: the maximum number of keys, or 0 for no limit. The result's `items.more` is True if keys were omitted.
        serializable: read the member's local state, which may be stale.
        timeout: the seconds to wait for each part of the response.
        partial: if a topic's limit has pruned some of the keys, omit them and warn, instead of raising `RevisionError`.

        Iterate over the result with `async for`. Its `from_revision` and `to_revision` are the compared revisions.
        """
        first, end = _selected_range(key, range_end, prefix, from_key)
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
        items = Past(
            self._calls, lambda e: e.history.Diff, request, timeout, differences_in, report_for(partial=partial)
        )
        head = await items.open()

        # Pin the request to these revisions, so that a stream that is reopened after a failure compares the same
        # states.
        request.from_revision = head.from_revision
        request.to_revision = head.to_revision
        request.from_time = request.to_time = 0
        return Differences(head.from_revision, head.to_revision, head.from_time, head.to_time, items)

    async def history_retention(self, *, timeout: float | None = None) -> HistoryRetention:
        """Return the history's retention policy, size and oldest revision. Not in etcd."""
        return HistoryRetention.of(
            await self._calls.read(lambda e: e.history.Budget, pb.HistoryBudgetRequest(), timeout)
        )

    async def set_history_retention(
        self,
        size: float | None = None,
        age: timedelta | float | None = None,
        *,
        prefixes: Mapping[str, timedelta] | Mapping[bytes, timedelta] | None = None,
        remove_prefixes: Iterable[Bytes] = (),
        replace: bool = False,
        timeout: float | None = None,
    ) -> HistoryRetention:
        """Change the retention policy. Whatever is not given stays as it is.

        size: the limit in bytes for compacted changes, or `math.inf` for none. With 0, changes are pruned as soon as
            they are compacted.
        age: the maximum age of a change, as a `timedelta` or in seconds, or `math.inf` for none.
        prefixes: a shorter or longer maximum age by key prefix. The longest matching prefix applies. `size` may prune
            these keys sooner; only `keep_history` prevents that.
        remove_prefixes: the prefixes that lose their own age, so that `age` or a shorter prefix applies to their keys.
        replace: remove whatever is not given. Alone, it retains everything.

        Changes beyond the limits are pruned permanently, oldest first. Revisions that have not been compacted are never
        pruned.
        """
        change = PolicyChange(size, age, prefixes or {}, remove_prefixes)
        if replace:
            return await self._retention(pb.HistoryBudgetRequest(budget=change.applied_to(pb.HistoryBudget())), timeout)
        if change.is_empty:
            raise ValueError("give a limit to change, or replace=True to remove all limits")

        while True:  # the loop repeats only if a concurrent change has succeeded
            current = await self._calls.read(lambda e: e.history.Budget, pb.HistoryBudgetRequest(), timeout)
            policy = change.applied_to(current.budget, has_default_size=current.is_default)
            request = pb.HistoryBudgetRequest(budget=policy, expected=current.budget)
            try:
                return await self._retention(request, timeout)
            except PreconditionFailed as error:
                if error.message != POLICY_CHANGED.message:
                    raise

    async def set_unread_retention(self, size: int, *, timeout: float | None = None) -> HistoryRetention:
        """Set how much history is kept beyond the retention policy for messages that subscriptions have not read.

        size: the limit in bytes, for all subscriptions together. Beyond it, the publishers of the largest backlog are
            refused, and a subscription to ordinary keys gets a gap. With 0, pruning never waits.

        A subscription holds back only its own topics or keys, and nothing once it has read everything.
        """
        return await self._retention(pb.HistoryBudgetRequest(unread_bytes=size), timeout)

    async def keep_history(self, prefix: Bytes = b"", *, topic: str = "", timeout: float | None = None) -> KeptHistory:
        """Never prune the history of a prefix or of a topic, whatever the retention policy. Not in etcd.

        prefix, topic: what to keep. Give one of them. A kept topic cannot have limits.

        Pruned changes do not come back: the result's `from_revision` says where the kept history begins. The call
        requires the role root, and repeating it changes nothing.
        """
        request = pb.HistoryBudgetRequest(keep=_kept_prefix(prefix, topic))
        retention = await self._retention(request, timeout)
        [kept] = (kept for kept in retention.kept if kept.prefix == request.keep)
        return kept

    async def stop_keeping_history(
        self, prefix: Bytes = b"", *, topic: str = "", timeout: float | None = None
    ) -> HistoryRetention:
        """Undo `keep_history`. The changes beyond the retention policy are then pruned permanently. Not in etcd.

        prefix, topic: exactly what `keep_history` was given. Anything else changes nothing.
        """
        return await self._retention(pb.HistoryBudgetRequest(stop_keeping=_kept_prefix(prefix, topic)), timeout)

    async def history_digest(
        self, endpoint: str, from_revision: int, to_revision: int, *, timeout: float | None = None
    ) -> bytes:
        """Return a member's SHA-256 digest of the changes from `from_revision` to `to_revision`. Not in etcd.

        endpoint: the address of the member. Different digests on two members indicate corruption.
        """
        request = pb.HistoryDigestRequest(from_revision=from_revision, to_revision=to_revision)
        return (await self._calls.read(lambda e: e.history.Digest, request, timeout, endpoint)).sha256

    async def _retention(self, request: pb.HistoryBudgetRequest, timeout: float | None) -> HistoryRetention:
        return HistoryRetention.of(await self._calls.repeat(lambda e: e.history.Budget, request, timeout))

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
        partial: bool = False,
    ) -> AsyncGenerator[Change | CaughtUp]:
        """Iterate over past changes, then `CaughtUp`, then new changes as they happen. Not in etcd.

        key, range_end, prefix, from_key: the keys to read, as for `get`. An empty key selects all keys.
        only_readable: omit the keys that the user may not read, instead of raising `PermissionDenied`.
        from_revision, from_time: where to start. The default is the first change.
        user: return only changes made by this user.
        only: "PUT" or "DELETE" to return only changes of that type.
        timeout: the seconds without a reachable member after which `Unavailable` is raised.
        partial: if changes are known to be missing, go on with a warning, instead of raising `RevisionError`.

        After a failover, the stream resumes without gaps or duplicates. If the user's quota has no room for the
        stream, the start raises `QuotaExceeded`, whereas a stream that resumes waits for room. A start that the
        retention policy has pruned always raises `RevisionError`, and so does a revision of the cluster that goes back.
        """
        first, end = _selected_range(key, range_end, prefix, from_key)
        request = pb.FollowRequest(
            key=first,
            range_end=end,
            only_readable=only_readable,
            from_revision=from_revision,
            from_time=nanoseconds(from_time),
            user=user,
            kind=_wire_kind(only),
        )
        report = report_for(partial=partial)
        async with aclosing(follow_lists(self._calls, request, timeout or self._calls.timeout, report)) as lists:
            async for items in lists:
                for item in items:
                    yield item


def _selected_range(key: Bytes, range_end: Bytes | None, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Like `key_range`, but an empty key selects all keys."""
    return key_range(key, range_end, prefix or not key, from_key)


def _kept_prefix(prefix: Bytes, topic: str) -> bytes:
    if bool(prefix) == bool(topic):
        raise ValueError("give either a prefix or a topic")
    return topic_key(topic) if topic else to_bytes(prefix)


def _wire_kind(only: ChangeKind | None) -> pb.Change.Kind.ValueType:
    return pb.Change.Kind.Value(only or "ANY")


def _wire_offset(after: Change | tuple[int, int] | None) -> pb.Place | None:
    if after is None:
        return None
    if isinstance(after, Change):
        return pb.Place(revision=after.revision, sub=after.sub)
    revision, sub = after
    return pb.Place(revision=revision, sub=sub)


def nanoseconds(time: Time | None) -> int:
    """Convert a time to Unix nanoseconds, or None to 0."""
    if not isinstance(time, datetime):
        return time or 0
    if time.tzinfo is None:
        raise ValueError(f"{time} has no time zone")
    return (time - _EPOCH) // timedelta(microseconds=1) * 1000

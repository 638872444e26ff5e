"""kvstore.v1.History: past changes and past states, including those before the compact revision.

No stream keeps a view of the store open while it runs, since a slow client would pin that view. A view is not needed
for consistency, because a past event changes only when its value is erased.

A user may ask for only the readable keys of a range, so the streams work on `parts`: a list of key intervals (low,
high). In a request, a revision or a time of 0 means that it is not given.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from functools import partial, wraps
from itertools import starmap
from typing import Any, Final, TypeVar

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.key_ranges import range_bounds
from kvstore.common.slots import Slots
from kvstore.errors import FUTURE_REVISION, KEY_NOT_PROVIDED, Code, KvError
from kvstore.mvcc.encoding import without_value
from kvstore.mvcc.history.changes import Bounds, read_history
from kvstore.mvcc.history.digest import digest
from kvstore.mvcc.history.erasing import preview, read_erasure
from kvstore.mvcc.history.records import (
    check_known,
    first_known,
    pruned_warning,
    revision_at,
    revision_since,
    skipped_warning,
    snapshot_warning,
    time_of,
)
from kvstore.mvcc.history.state import differences, state_at
from kvstore.mvcc.history.ttl_records import ttl_at
from kvstore.mvcc.reads.meter import metered
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.watch import EMPTY_RANGE
from kvstore.pb import history_pb2 as pb
from kvstore.pb.history_pb2_grpc import HistoryServicer
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.rpc.server.generated import ContextCaller
from kvstore.server.auth import Login
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.server import KvServer
from kvstore.server.user_quotas import client_of
from kvstore.services.history.follow import follow
from kvstore.services.permissions import check, check_root, check_user, identify

T = TypeVar("T")

HEARTBEAT_SECONDS: Final = 1.0  # maximum time between two responses of a stream
DIGEST_SLOTS: Final = (16, 32)  # concurrent digests: per client, and in total
ERASURES_MAX: Final = 100  # maximum number of erasures per response
ERASE_KEY_BYTES_MAX: Final = 4096  # limited because erasure records are never deleted

PERMISSIONS_CHANGED: Final = KvError(Code.UNAVAILABLE, "kvstore: the keys that the user may read have changed")

_FIRST_KEY: Final = b"\0"
# The values of `range_end` that have a special meaning in etcd's API.
_SINGLE_KEY: Final = b""
_OPEN_END: Final = b"\0"


def _with_readable_parts(method: Any) -> Any:
    """Decorate a streaming method, which then gets `parts` in place of the gRPC context.

    The wrapper validates the request, waits for the read barrier unless the request is serializable, and checks
    permissions. It checks them again before each response, and fails the stream if the readable parts have changed.
    """

    @wraps(method)
    async def stream(service: "HistoryService", request: Any, context: Any) -> AsyncGenerator[Any, None]:
        server = service._server
        login = Login(server.auth, ContextCaller(context))
        if not request.key:
            raise KEY_NOT_PROVIDED.fresh()
        # Only some types of request have the fields `kind` and `serializable`.
        if getattr(request, "kind", pb.Change.ANY) not in pb.Change.Kind.values():
            raise _invalid_argument(f"unknown kind of change {request.kind}")
        if not getattr(request, "serializable", False):
            await server.linearizable()

        parts = _readable_parts(server.auth.table, identify(server, context), request)
        async with aclosing(method(service, request, parts)) as responses:
            async for response in responses:
                if _readable_parts(server.auth.table, login.identity(), request) != parts:
                    raise PERMISSIONS_CHANGED.fresh()
                yield response

    return stream


def _readable_parts(table: AuthTable, who: Identity, request: Any) -> list[Bounds]:
    """Return the intervals to read. Without `only_readable`, the whole range must be readable. Raises KvError."""
    bounds = range_bounds(request.key, request.range_end)
    if request.only_readable:
        check(table.refuse_stale(who))
        return table.readable(who.user, *bounds)
    check(table.refuse_read(who, request.key, request.range_end))
    return [bounds]


async def _read_each_part(
    read: Callable[..., AsyncGenerator[T, None]], parts: list[Bounds], *revisions: int
) -> AsyncGenerator[T, None]:
    """Yield what `read(low, high, *revisions)` yields for each of the parts in turn."""
    for part in parts:
        async with aclosing(read(*part, *revisions)) as items:
            async for item in items:
                yield item


class HistoryService(HistoryServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._digests = Slots(*DIGEST_SLOTS)

    @_with_readable_parts
    async def Read(self, request: pb.ReadHistoryRequest, parts: list[Bounds]) -> AsyncIterator[pb.ReadHistoryResponse]:
        """Stream the changes between two revisions or times. If a bound is given in both forms, the tighter counts."""
        store = self._server.store
        last_revision = store.current_revision
        header = self._server.header_message(last_revision)
        if request.to_revision > 0:
            last_revision = min(last_revision, request.to_revision)
        if request.to_time:
            last_revision = min(last_revision, revision_at(store, request.to_time))

        # `after` is the last change that the client received before it had to reconnect.
        resumed_after = 0 if request.backwards else request.after.revision
        restore_warning = _restore_warning(store, request, resumed_after)
        if request.from_time:
            request.from_revision = max(request.from_revision, revision_since(store, request.from_time))
        request.to_revision = last_revision
        first_revision = max(request.from_revision, resumed_after)

        make_response = partial(pb.ReadHistoryResponse, header=header, last_revision=last_revision)
        ends_with_changes = False
        if restore_warning:
            yield make_response(warning=restore_warning)
        async with aclosing(with_heartbeats(read_history(store, request, parts))) as batches:
            async for changes in batches:  # None is a heartbeat
                ends_with_changes = bool(changes)
                yield make_response(changes=changes or (), warning=pruned_warning(store, first_revision, parts))
        # Pruning may be the reason why nothing more was found, and the client must then be told.
        if not ends_with_changes:
            warning = pruned_warning(store, first_revision, parts)
            if warning:
                yield make_response(warning=warning)

    @_with_readable_parts
    async def StateAt(self, request: pb.StateAtRequest, parts: list[Bounds]) -> AsyncIterator[pb.StateAtResponse]:
        """Stream the keys as they were at a revision or a time."""
        store = self._server.store
        revision = _resolve_revision(store, parts, request.revision, request.time)
        make_response = partial(
            pb.StateAtResponse,
            header=self._server.header_message(store.current_revision),
            revision=revision,
            time=time_of(store, revision),
        )

        # `metered` counts each batch against the member's memory for responses.
        batches = metered(_read_each_part(partial(state_at, store), parts, revision), store.responses, len)
        yield make_response(warning=pruned_warning(store, revision, parts))
        async with aclosing(_limit_batches(batches, request.limit)) as pages:
            async for kvs, more in pages:
                shown = map(without_value, kvs) if request.keys_only else kvs
                yield make_response(kvs=map(KeyValue.FromString, shown), more=more)

    @_with_readable_parts
    async def Diff(self, request: pb.DiffRequest, parts: list[Bounds]) -> AsyncIterator[pb.DiffResponse]:
        """Stream the keys that differ between two revisions or times. The `from` side may be the later one."""
        if not request.from_revision and not request.from_time:
            raise _invalid_argument("a diff needs from_revision or from_time")
        store = self._server.store
        from_revision = _resolve_revision(store, parts, request.from_revision, request.from_time)
        to_revision = _resolve_revision(store, parts, request.to_revision, request.to_time)
        make_response = partial(
            pb.DiffResponse,
            header=self._server.header_message(store.current_revision),
            from_revision=from_revision,
            to_revision=to_revision,
            from_time=time_of(store, from_revision),
            to_time=time_of(store, to_revision),
        )

        def difference(before: bytes | None, after: bytes | None) -> pb.Difference:
            old_kv, old_ttl_ms = _with_ttl(store, before, from_revision, request.from_time)
            new_kv, new_ttl_ms = _with_ttl(store, after, to_revision, request.to_time)
            return pb.Difference(before=old_kv, after=new_kv, before_ttl_ms=old_ttl_ms, after_ttl_ms=new_ttl_ms)

        # The store compares only forwards in time, so the sides of a backward diff are swapped afterwards.
        is_backward = from_revision > to_revision
        earlier, later = sorted((from_revision, to_revision))
        batches = _read_each_part(partial(differences, store), parts, earlier, later)
        yield make_response(
            warning=pruned_warning(store, from_revision, parts) or pruned_warning(store, to_revision, parts)
        )
        async with aclosing(_limit_batches(batches, request.limit)) as pages:
            async for pairs, more in pages:
                sides = [(after, before) for before, after in pairs] if is_backward else pairs
                yield make_response(differences=starmap(difference, sides), more=more)

    @_with_readable_parts
    async def Follow(self, request: pb.FollowRequest, parts: list[Bounds]) -> AsyncIterator[pb.FollowResponse]:
        store = self._server.store
        restore_warning = _restore_warning(store, request)
        if request.from_time:
            request.from_revision = max(request.from_revision, revision_since(store, request.from_time))
        if _is_empty_range(request.key, request.range_end):
            raise _invalid_argument(EMPTY_RANGE)

        if restore_warning:
            yield pb.FollowResponse(header=self._server.header_message(store.current_revision), warning=restore_warning)
        async with aclosing(with_heartbeats(follow(self._server.hub, request, parts))) as responses:
            async for update in responses:
                response = update or pb.FollowResponse()  # a heartbeat is an empty response
                response.header.CopyFrom(self._server.header_message(store.current_revision))
                yield response

    async def Budget(self, request: pb.HistoryBudgetRequest, context: Any) -> pb.HistoryBudgetResponse:
        """Change the retention policy (`budget`) if the request has one, and report the policy and the usage."""
        server = self._server
        store = self._server.store
        if request.HasField("unread_bytes"):
            who = identify(server, context)
            await server.history.set_unread_bytes(request.unread_bytes, who.user, who.revision)
        if request.HasField("budget"):
            who = identify(server, context)
            await server.history.set(request.budget, who.user, who.revision)
        else:
            await check_user(server, context)

        first = first_known(store)
        return pb.HistoryBudgetResponse(
            header=server.header_message(store.current_revision),
            budget=server.history.budget,
            is_default=not store.history.HasField("budget"),
            bytes=self._server.history.bytes,
            first_revision=first,
            whole_revision=max(first, store.pruned.highest()),
            first_time=time_of(store, first),
            disk_bytes=store.engine.size_bytes(),
            full_seconds=server.history.full_seconds(),
            unread_bytes=server.history.unread_bytes,
        )

    async def Digest(self, request: pb.HistoryDigestRequest, context: Any) -> pb.HistoryDigestResponse:
        server = self._server
        store = self._server.store
        if not 0 < request.from_revision <= request.to_revision:
            raise _invalid_argument(f"there are no revisions from {request.from_revision} to {request.to_revision}")
        # Without a leader the barrier cannot be passed, so it is skipped if this member has all the revisions.
        if server.leader_id or request.to_revision > store.current_revision:
            await server.linearizable()  # catch up, since other members may have applied more revisions or an erasure
        check(store.auth.refuse_read(identify(server, context), _FIRST_KEY, _OPEN_END))  # a digest covers all keys
        if request.to_revision > store.current_revision:
            raise FUTURE_REVISION.fresh()

        with self._digests.take(client_of(server.auth, ContextCaller(context))):
            sha256 = await digest(store, request.from_revision, request.to_revision)
        return pb.HistoryDigestResponse(header=server.header_message(store.current_revision), sha256=sha256)

    async def Erase(self, request: pb.EraseRequest, context: Any) -> pb.EraseResponse:
        server = self._server
        store = self._server.store
        _check_erase(request)
        who = await check_root(server, context)
        if request.revision > store.current_revision:
            raise FUTURE_REVISION.fresh()

        requested = pb.Erasure(
            key=request.key, range_end=request.range_end, revision=request.revision or store.current_revision
        )
        await server.eraser.check_possible(who.user)
        response = await preview(store, requested)
        tag = idempotency_tag_of(ContextCaller(context), b"erase", request.SerializeToString())
        erasure = requested if request.dry_run else await server.eraser.propose(requested, who, tag)
        response.erasure.CopyFrom(erasure)
        response.header.CopyFrom(server.header_message(store.current_revision))
        return response

    async def Erasures(self, request: pb.ErasuresRequest, context: Any) -> pb.ErasuresResponse:
        """List a page of erasures, newest first. They are numbered from 1, and `before` is the cursor."""
        server = self._server
        store = self._server.store
        await check_root(server, context)
        newest = store.erasures
        if request.before:
            newest = min(request.before - 1, newest)
        numbers = range(newest, 0, -1)[:ERASURES_MAX]
        return pb.ErasuresResponse(
            header=server.header_message(store.current_revision),
            erasures=[read_erasure(store, number) for number in numbers],
            members=await server.eraser.progress_of_all(),
        )


def _invalid_argument(message: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, message)


def _with_ttl(store: MvccStore, encoded: bytes | None, revision: int, time: int) -> tuple[KeyValue | None, int | None]:
    """Decode one side of a difference, and return it with the TTL that it had at that point."""
    if encoded is None:
        return None, None
    kv = KeyValue.FromString(encoded)
    return kv, ttl_at(store, kv, revision, time)


def _restore_warning(store: MvccStore, request: pb.ReadHistoryRequest | pb.FollowRequest, after: int = 0) -> str:
    """Return how a restore affects a request that continues after the revision `after`, or ""."""
    skipped = skipped_warning(store, max(request.from_revision - 1, after))
    return skipped or snapshot_warning(store, max(request.from_revision, after), request.from_time, request.user)


def _is_empty_range(key: bytes, range_end: bytes) -> bool:
    return range_end not in (_SINGLE_KEY, _OPEN_END) and key >= range_end


def _check_erase(request: pb.EraseRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.fresh()
    if _is_empty_range(request.key, request.range_end):
        raise _invalid_argument("there are no keys to erase, because range_end is not after the key")
    if max(len(request.key), len(request.range_end)) > ERASE_KEY_BYTES_MAX:
        raise _invalid_argument(f"a key to erase can have at most {ERASE_KEY_BYTES_MAX} bytes; give a prefix of it")
    if request.revision < 0:
        raise _invalid_argument(f"there is no revision {request.revision}")


def _resolve_revision(store: MvccStore, parts: list[Bounds], revision: int, time: int) -> int:
    """Resolve a revision or a time to a revision. Raises KvError if the state at that revision is not available."""
    if revision and time:
        raise _invalid_argument("give a revision or a time, not both")
    if revision < 0:
        raise _invalid_argument(f"there is no revision {revision}")
    if revision > store.current_revision:
        raise FUTURE_REVISION.fresh()

    if time:
        revision = revision_at(store, time)
    elif not revision:
        revision = store.current_revision
    for part in parts:
        check_known(store, revision, part)
    return revision


async def _limit_batches(
    source: AsyncGenerator[list[T], None], limit: int
) -> AsyncGenerator[tuple[list[T], bool], None]:
    """Yield (items, is_truncated) for each batch, stopping after `limit` items in total (0: no limit).

    An empty batch is a heartbeat.
    """
    remaining = limit
    async with aclosing(with_heartbeats(source)) as batches:
        async for batch in batches:
            items = batch or []
            if limit > 0 and len(items) > remaining:
                yield items[:remaining], True
                return
            remaining -= len(items)
            yield items, False


async def with_heartbeats(source: AsyncGenerator[T, None]) -> AsyncGenerator[T | None, None]:
    """Yield the items of `source`, and None whenever `source` has been silent for HEARTBEAT_SECONDS."""
    next_item: asyncio.Task[T | None] | None = None
    try:
        while True:
            next_item = asyncio.create_task(_next_or_none(source))
            while not await _finishes_within(next_item, HEARTBEAT_SECONDS):
                yield None
            item = next_item.result()
            if item is None:  # `source` is exhausted
                return
            yield item
    finally:
        if next_item is not None:
            next_item.cancel()
            await asyncio.gather(next_item, return_exceptions=True)
        await source.aclose()


async def _finishes_within(task: asyncio.Task[T], seconds: float) -> bool:
    finished, _ = await asyncio.wait([task], timeout=seconds)
    return bool(finished)


async def _next_or_none(source: AsyncGenerator[T, None]) -> T | None:
    return await anext(source, None)

"""The streams of past states: StateAt reads the keys at one point in the history, and Diff compares two points.

`parts` are the key intervals that the user may read. In a request, a revision or a time of 0 is one that is not given.
The first response has no keys: it tells the client at once which revisions its request has been resolved to.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from functools import partial
from itertools import starmap
from typing import Final

from kvstore.errors import FUTURE_REVISION
from kvstore.pb import history_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.replica import Replica
from kvstore.store.services.history.heartbeats import limited_with_heartbeats
from kvstore.store.services.history.requests import invalid_argument
from kvstore.store.state.mvcc.encoding import field, without_values
from kvstore.store.state.mvcc.history.changes import Bounds
from kvstore.store.state.mvcc.history.records import (
    check_known,
    pruned_warning,
    revision_at,
    time_of,
)
from kvstore.store.state.mvcc.history.state import differences, state_at
from kvstore.store.state.mvcc.history.ttl_records import ttl_at
from kvstore.store.state.mvcc.reads.meter import metered
from kvstore.store.state.mvcc.store import MvccStore

_KVS_TAG: Final = b"\x22"  # the protobuf tag of StateAtResponse.kvs


async def read_state(
    replica: Replica, request: pb.StateAtRequest, parts: list[Bounds]
) -> AsyncGenerator[pb.StateAtResponse]:
    """Stream the keys as they were at a revision or a time."""
    store = replica.store
    revision = _resolve_revision(store, parts, request.revision, request.time)
    make_response = partial(
        pb.StateAtResponse,
        header=replica.header_message(store.current_revision),
        revision=revision,
        time=time_of(store, revision),
    )

    batches = _chain(state_at(store, low, high, revision) for low, high in parts)
    batches = metered(batches, store.responses, size_of=len)  # counts them against the member's memory for responses
    yield make_response(warning=pruned_warning(store, revision, parts))
    async with aclosing(limited_with_heartbeats(batches, request.limit)) as pages:
        async for kvs, more in pages:
            shown = without_values(kvs) if request.keys_only else kvs
            response = make_response(more=more)
            response.MergeFromString(b"".join([field(_KVS_TAG, kv) for kv in shown]))
            yield response


async def read_diff(replica: Replica, request: pb.DiffRequest, parts: list[Bounds]) -> AsyncGenerator[pb.DiffResponse]:
    """Stream the keys that differ between two revisions or times. The `from` side may be the later one."""
    if not request.from_revision and not request.from_time:
        raise invalid_argument("a diff needs from_revision or from_time")
    store = replica.store
    from_revision = _resolve_revision(store, parts, request.from_revision, request.from_time)
    to_revision = _resolve_revision(store, parts, request.to_revision, request.to_time)
    make_response = partial(
        pb.DiffResponse,
        header=replica.header_message(store.current_revision),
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
    batches = _chain(differences(store, low, high, earlier, later) for low, high in parts)
    yield make_response(
        warning=pruned_warning(store, from_revision, parts) or pruned_warning(store, to_revision, parts)
    )
    async with aclosing(limited_with_heartbeats(batches, request.limit)) as pages:
        async for pairs, more in pages:
            sides = [(after, before) for before, after in pairs] if is_backward else pairs
            yield make_response(differences=starmap(difference, sides), more=more)


def _resolve_revision(store: MvccStore, parts: list[Bounds], revision: int, time: int) -> int:
    """Resolve a revision or a time to a revision. Raises KvError if the state at that revision is not available."""
    if revision and time:
        raise invalid_argument("give a revision or a time, not both")
    if revision < 0:
        raise invalid_argument(f"there is no revision {revision}")
    if revision > store.current_revision:
        raise FUTURE_REVISION.fresh()

    if time:
        revision = revision_at(store, time)
    elif not revision:
        revision = store.current_revision
    for part in parts:
        check_known(store, revision, part)
    return revision


def _with_ttl(store: MvccStore, encoded: bytes | None, revision: int, time: int) -> tuple[KeyValue | None, int | None]:
    """Decode one side of a difference, and return it with the TTL that it had at that point."""
    if encoded is None:
        return None, None
    kv = KeyValue.FromString(encoded)
    return kv, ttl_at(store, kv, revision, time)


async def _chain[T](sources: Iterable[AsyncGenerator[T]]) -> AsyncGenerator[T]:
    for source in sources:
        async with aclosing(source):
            async for item in source:
                yield item

"""kvstore.v1.History: past changes and past states, including those before the compact revision.

No stream keeps a view of the store open while it runs, since a slow client would pin that view. A view is not needed
for consistency, because a past event changes only when its value is erased.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import count
from typing import Any, Final

from kvstore.auth.table import Identity
from kvstore.common.slots import Slots
from kvstore.errors import FUTURE_REVISION, KEY_NOT_PROVIDED
from kvstore.member.server import KvServer
from kvstore.pb import history_pb2 as pb
from kvstore.pb.history_pb2_grpc import HistoryServicer
from kvstore.queues.space.dead_letters import delete_erased_copies
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access.user_quotas import client_of
from kvstore.store.requests.idempotency_tags import idempotency_tag_of, part_tag
from kvstore.store.services.history.changes import follow_changes, read_changes
from kvstore.store.services.history.requests import authorized_stream, invalid_argument, is_empty_range
from kvstore.store.services.history.states import read_diff, read_state
from kvstore.store.services.permissions import check, check_root, check_user, identify
from kvstore.store.services.refusals import refuse_unless_applied
from kvstore.store.state.history_retention import has_default_size
from kvstore.store.state.kept_prefixes import check_kept_prefix
from kvstore.store.state.mvcc.history.digest import digest
from kvstore.store.state.mvcc.history.erasing import preview, read_erasure
from kvstore.store.state.mvcc.history.kept import bounds_of
from kvstore.store.state.mvcc.history.records import (
    first_known,
    time_of,
)

DIGEST_SLOTS: Final = (16, 32)  # concurrent digests: per client, and in total
ERASURES_MAX: Final = 100  # maximum number of erasures per response
ERASE_KEY_BYTES_MAX: Final = 4096  # limited because erasure records are never deleted

# In etcd's ranges, a zero byte is the lowest key. As a range's end, it means that there is no end.
_FIRST_KEY: Final = b"\0"
_OPEN_END: Final = b"\0"


class HistoryService(HistoryServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._digests = Slots(*DIGEST_SLOTS)

    async def Read(self, request: pb.ReadHistoryRequest, context: Any) -> AsyncIterator[pb.ReadHistoryResponse]:
        async with aclosing(authorized_stream(read_changes, self._server, request, context)) as responses:
            async for response in responses:
                yield response

    async def Follow(self, request: pb.FollowRequest, context: Any) -> AsyncIterator[pb.FollowResponse]:
        async with aclosing(authorized_stream(follow_changes, self._server, request, context)) as responses:
            async for response in responses:
                yield response

    async def StateAt(self, request: pb.StateAtRequest, context: Any) -> AsyncIterator[pb.StateAtResponse]:
        async with aclosing(authorized_stream(read_state, self._server, request, context)) as responses:
            async for response in responses:
                yield response

    async def Diff(self, request: pb.DiffRequest, context: Any) -> AsyncIterator[pb.DiffResponse]:
        async with aclosing(authorized_stream(read_diff, self._server, request, context)) as responses:
            async for response in responses:
                yield response

    async def Budget(self, request: pb.HistoryBudgetRequest, context: Any) -> pb.HistoryBudgetResponse:
        """Change the retention policy (`budget`) if the request has one, and report the policy and the usage."""
        server = self._server
        tag = idempotency_tag_of(ContextCaller(context), b"budget", request.SerializeToString())
        tags = (part_tag(tag, position) for position in count())
        # Keeping comes first, so that a new policy in the same request cannot prune the prefix.
        if request.HasField("keep"):
            check_kept_prefix(request.keep)
            who = await check_root(server, context)
            await server.history.keep(request.keep, who.user, who.revision, next(tags))
        if request.HasField("stop_keeping"):
            check_kept_prefix(request.stop_keeping)
            who = await check_root(server, context)
            await server.history.stop_keeping(request.stop_keeping, who.user, who.revision, next(tags))

        if request.HasField("unread_bytes"):  # how much history subscriptions may hold beyond the policy
            who = identify(server, context)
            await server.history.set_unread_bytes(request.unread_bytes, who.user, who.revision, next(tags))

        if request.HasField("budget"):
            who = identify(server, context)
            expected = request.expected if request.HasField("expected") else None
            await server.history.set(request.budget, who.user, who.revision, next(tags), expected=expected)
        else:
            await check_user(server, context)
        return self._retention_report(identify(server, context))

    def _retention_report(self, who: Identity) -> pb.HistoryBudgetResponse:
        server = self._server
        store = server.store
        first = first_known(store)
        budget = pb.HistoryBudget()
        budget.CopyFrom(server.history.budget)
        del budget.prefixes[:]
        budget.prefixes.extend(rule for rule in server.history.budget.prefixes if self._may_read(who, rule.prefix))
        return pb.HistoryBudgetResponse(
            header=server.header_message(store.current_revision),
            budget=budget,
            is_default=has_default_size(store.history),
            bytes=server.history.bytes,
            first_revision=first,
            whole_revision=max(first, store.pruned.highest()),  # the oldest revision that is retained for all keys
            first_time=time_of(store, first),
            disk_bytes=store.engine.size_bytes(),
            full_seconds=server.history.full_seconds(),  # the estimated time until the disk is full
            unread_bytes=server.history.unread_bytes,
            kept=[kept for kept in store.history.kept if self._may_read(who, kept.prefix)],
            kept_bytes=store.kept.total_bytes,
        )

    def _may_read(self, who: Identity, prefix: bytes) -> bool:
        low, high = bounds_of(pb.KeptPrefix(prefix=prefix))
        return self._server.store.auth.refuse_read(who, low, high or _OPEN_END) is None

    async def Digest(self, request: pb.HistoryDigestRequest, context: Any) -> pb.HistoryDigestResponse:
        """Return a SHA-256 of all changes between two revisions."""
        server = self._server
        store = self._server.store
        if not 0 < request.from_revision <= request.to_revision:
            raise invalid_argument(f"there are no revisions from {request.from_revision} to {request.to_revision}")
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
        """Erase the values that a range had up to a revision. A dry run only reports what would be erased."""
        server = self._server
        store = self._server.store
        _check_erase(request)
        who = await check_root(server, context)
        tag = idempotency_tag_of(ContextCaller(context), b"erase", request.SerializeToString())
        if request.revision > store.current_revision:
            await refuse_unless_applied(server, FUTURE_REVISION, who, b"" if request.dry_run else tag)

        erasure = pb.Erasure(
            key=request.key, range_end=request.range_end, revision=request.revision or store.current_revision
        )
        await server.eraser.check_room()
        response = await preview(store, erasure)
        if not request.dry_run:
            # The copies of dead letters go first, so that the rewriting of the files removes them too.
            await delete_erased_copies(server, erasure)
            erasure = await server.eraser.propose(erasure, who, tag)
            await delete_erased_copies(server, erasure)  # the leader may have made one meanwhile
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


def _check_erase(request: pb.EraseRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.fresh()
    if is_empty_range(request.key, request.range_end):
        raise invalid_argument("there are no keys to erase, because range_end is not after the key")
    if max(len(request.key), len(request.range_end)) > ERASE_KEY_BYTES_MAX:
        raise invalid_argument(f"a key to erase can have at most {ERASE_KEY_BYTES_MAX} bytes; give a prefix of it")
    if request.revision < 0:
        raise invalid_argument(f"there is no revision {request.revision}")

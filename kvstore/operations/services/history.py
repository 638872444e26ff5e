"""kvstore.v1.History: adds the retention policy and erasures to the store's queries."""

from itertools import count
from typing import Any, Final

from kvstore.auth.table import Identity
from kvstore.errors import FUTURE_REVISION, KEY_NOT_PROVIDED
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.pb import history_pb2 as pb
from kvstore.queues.space.dead_letters import delete_erased_copies
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of, part_tag
from kvstore.store.services.history.requests import invalid_argument, is_empty_range
from kvstore.store.services.history.service import OPEN_END, HistoryQueries
from kvstore.store.services.permissions import check_root, check_user, identify
from kvstore.store.services.refusals import refuse_unless_applied
from kvstore.store.state.history_retention import has_default_size
from kvstore.store.state.kept_prefixes import check_kept_prefix
from kvstore.store.state.mvcc.history.erasing import preview, read_erasure
from kvstore.store.state.mvcc.history.kept import bounds_of
from kvstore.store.state.mvcc.history.records import (
    first_known,
    time_of,
)

ERASURES_MAX: Final = 100  # maximum number of erasures per response
ERASE_KEY_BYTES_MAX: Final = 4096  # limited because erasure records are never deleted


class HistoryService(HistoryQueries):
    def __init__(self, replica: Replica, auth: Auth, history: HistoryPruner, eraser: Eraser) -> None:
        super().__init__(replica, auth)
        self._replica = replica
        self._auth = auth
        self._history = history
        self._eraser = eraser

    async def Budget(self, request: pb.HistoryBudgetRequest, context: Any) -> pb.HistoryBudgetResponse:
        """Change the retention policy (`budget`) if the request has one, and report the policy and the usage."""
        replica = self._replica
        tag = idempotency_tag_of(ContextCaller(context), b"budget", request.SerializeToString())
        tags = (part_tag(tag, position) for position in count())
        # Keeping comes first, so that a new policy in the same request cannot prune the prefix.
        if request.HasField("keep"):
            check_kept_prefix(request.keep)
            who = await check_root(replica, self._auth, context)
            await self._history.keep(request.keep, who.user, who.revision, next(tags))
        if request.HasField("stop_keeping"):
            check_kept_prefix(request.stop_keeping)
            who = await check_root(replica, self._auth, context)
            await self._history.stop_keeping(request.stop_keeping, who.user, who.revision, next(tags))

        if request.HasField("unread_bytes"):  # how much history subscriptions may hold beyond the policy
            who = identify(self._auth, context)
            await self._history.set_unread_bytes(request.unread_bytes, who.user, who.revision, next(tags))

        if request.HasField("budget"):
            who = identify(self._auth, context)
            expected = request.expected if request.HasField("expected") else None
            await self._history.set(request.budget, who.user, who.revision, next(tags), expected=expected)
        else:
            await check_user(replica, self._auth, context)
        return self._retention_report(identify(self._auth, context))

    def _retention_report(self, who: Identity) -> pb.HistoryBudgetResponse:
        replica = self._replica
        store = replica.store
        first = first_known(store)
        budget = pb.HistoryBudget()
        budget.CopyFrom(self._history.budget)
        del budget.prefixes[:]
        budget.prefixes.extend(rule for rule in self._history.budget.prefixes if self._may_read(who, rule.prefix))
        return pb.HistoryBudgetResponse(
            header=replica.header_message(store.current_revision),
            budget=budget,
            is_default=has_default_size(store.history),
            bytes=self._history.bytes,
            first_revision=first,
            whole_revision=max(first, store.pruned.highest()),  # the oldest revision that is retained for all keys
            first_time=time_of(store, first),
            disk_bytes=store.engine.size_bytes(),
            full_seconds=self._history.full_seconds(),  # the estimated time until the disk is full
            unread_bytes=self._history.unread_bytes,
            kept=[kept for kept in store.history.kept if self._may_read(who, kept.prefix)],
            kept_bytes=store.kept.total_bytes,
        )

    def _may_read(self, who: Identity, prefix: bytes) -> bool:
        low, high = bounds_of(pb.KeptPrefix(prefix=prefix))
        return self._replica.store.auth.refuse_read(who, low, high or OPEN_END) is None

    async def Erase(self, request: pb.EraseRequest, context: Any) -> pb.EraseResponse:
        """Erase the values that a range had up to a revision. A dry run only reports what would be erased."""
        replica = self._replica
        store = self._replica.store
        _check_erase(request)
        who = await check_root(replica, self._auth, context)
        tag = idempotency_tag_of(ContextCaller(context), b"erase", request.SerializeToString())
        if request.revision > store.current_revision:
            await refuse_unless_applied(replica, FUTURE_REVISION, who, b"" if request.dry_run else tag)

        erasure = pb.Erasure(
            key=request.key, range_end=request.range_end, revision=request.revision or store.current_revision
        )
        await self._eraser.check_room()
        response = await preview(store, erasure)
        if not request.dry_run:
            # The copies of dead letters go first, so that the rewriting of the files removes them too.
            await delete_erased_copies(replica, erasure)
            erasure = await self._eraser.propose(erasure, who, tag)
            await delete_erased_copies(replica, erasure)  # the leader may have made one meanwhile
        response.erasure.CopyFrom(erasure)
        response.header.CopyFrom(replica.header_message(store.current_revision))
        return response

    async def Erasures(self, request: pb.ErasuresRequest, context: Any) -> pb.ErasuresResponse:
        """List a page of erasures, newest first. They are numbered from 1, and `before` is the cursor."""
        replica = self._replica
        store = self._replica.store
        await check_root(replica, self._auth, context)
        newest = store.erasures
        if request.before:
            newest = min(request.before - 1, newest)
        numbers = range(newest, 0, -1)[:ERASURES_MAX]
        return pb.ErasuresResponse(
            header=replica.header_message(store.current_revision),
            erasures=[read_erasure(store, number) for number in numbers],
            members=await self._eraser.progress_of_all(),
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

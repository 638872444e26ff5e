"""Carries out one request according to its type. The applier checks permissions, alarms and idempotency keys."""

from collections.abc import Callable
from typing import Final, TypeAlias

from kvstore import errors
from kvstore.common.transactions import AnyTxn, has_signals, txn_of
from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import Request
from kvstore.store.state import history_retention
from kvstore.store.state.auth_commands import AUTH_OPS, apply_auth
from kvstore.store.state.cluster import alarms, features, member_changes, versions
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.expiry import delete_expired
from kvstore.store.state.leases import apply_checkpoint, apply_grant
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.queues import Queues
from kvstore.store.state.quota_commands import apply_quota
from kvstore.store.state.txn.txn import AppliedResult, single, txn

Result: TypeAlias = AppliedResult | KvError


def txn_in(request: Request) -> AnyTxn | None:
    """Return the request's operations on keys in the form of a txn, or None if it has none."""
    op = request.WhichOneof("op")
    return None if op is None else txn_of(getattr(request, op))


async def apply_operation(  # noqa: PLR0911
    group: WriteGroup, queues: Queues, request: Request, txn_request: AnyTxn | None, term: int, responds: bool
) -> Result:
    """Apply any request by the general path. `txn_request` is what `txn_in` returns for the request.

    `term` is the entry's Raft term, and `responds` says whether the body of the response must be built.
    """
    op = request.WhichOneof("op")
    try:
        if op in ("task", "ack", "time"):
            return await queues.apply(group, request, None, responds)
        if txn_request is not None:
            is_txn = op == "txn" or request.keys.HasField("request_txn")
            if not is_txn:
                # `txn_in` has wrapped a single operation, such as a put, in a txn.
                return await single(group, txn_request.success[0], responds)
            if has_signals(txn_request):
                return await queues.apply(group, request, txn_request, responds)
            outcome = await txn(group, txn_request, responds)
            return outcome.result
        if op == "quota":
            return await apply_quota(group, request.quota)
        if op in _SHORT_OPS:
            return _SHORT_OPS[op](group, request, term)
    except KvError as error:
        # The error becomes a result, which must not keep the frames of apply alive.
        return error.with_traceback(None)
    raise UnknownRequest(f"unknown request type {op}: upgrade this member")


def _apply_expiry(group: WriteGroup, request: Request, _term: int) -> Result:
    delete_expired(group, request.keys_expiry)
    return AppliedResult(group.latest_revision, b"")


def _apply_refusal(_group: WriteGroup, request: Request, _term: int) -> Result:
    refusal = request.refusal
    is_error_code = Code.OK < refusal.code <= max(Code)
    return KvError(Code(refusal.code), refusal.message) if is_error_code else errors.MALFORMED


def _apply_compaction(group: WriteGroup, revision: int) -> Result:
    """Hide older revisions at once. Their rows are removed later (kvstore/store/state/mvcc/history/pruning.py)."""
    if revision > group.current_revision:
        return errors.FUTURE_REVISION
    if revision <= group.compact_revision:
        return errors.COMPACTED
    group.compact(revision)
    return AppliedResult(group.current_revision, b"")


# Handlers of the requests that are quick enough to be synchronous. Their last argument is the entry's term.
_SHORT_OPS: Final[dict[str, Callable[[WriteGroup, Request, int], Result]]] = {
    "compaction": lambda group, request, _: _apply_compaction(group, request.compaction.revision),
    "keys_expiry": _apply_expiry,
    "refusal": _apply_refusal,
    "lease_grant": lambda group, request, _: apply_grant(group, request),
    "lease_checkpoint": lambda group, request, term: apply_checkpoint(group, request.lease_checkpoint, term),
    "alarm": lambda group, request, _: alarms.apply_alarm(group, request.alarm, request.request_id),
    "downgrade": lambda group, request, _: versions.apply_downgrade(group, request.downgrade),
    "cluster_version": lambda group, request, _: versions.apply_cluster_version(group, request.cluster_version),
    "feature_level": lambda group, request, _: features.apply_feature_level(group, request.feature_level),
    "history": lambda group, request, _: history_retention.apply_history(group, request.history, request.user),
    "member_publish": lambda group, request, _: member_changes.apply_publish(group, request.member_publish),
    "member_update": lambda group, request, _: member_changes.apply_update(group, request.member_update),
    **{op: lambda group, request, _: apply_auth(group, request) for op in AUTH_OPS},
}

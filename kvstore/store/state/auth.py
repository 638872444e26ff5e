"""Authorisation in apply: each request is checked against the state that it is applied to, identically on every member.

A request carries its user and the auth revision at which the user was identified. The service has already checked it,
but on an older state: only here is it certain that no user, role or permission has changed in between.

`_RULES` says what each type of request requires. A type that is missing there is refused.

Every check returns the error that forbids the request, or None if it is allowed. That includes the functions named
`refuse_*`: for example, `table.refuse_root(who)` returns an error unless `who` has the root role.
"""

from collections.abc import Callable
from typing import Final

from kvstore import errors
from kvstore.auth import requests
from kvstore.auth.table import AuthTable, Identity
from kvstore.common import levels
from kvstore.common.transactions import AnyTxn, all_ops
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.store.state.auth_commands import MANAGEMENT_HANDLERS
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.leases import lease_of
from kvstore.store.state.queues import Queues

Rule = Callable[[AuthTable, Identity, Request], KvError | None]


def _require_root(table: AuthTable, who: Identity, _: Request) -> KvError | None:
    return table.refuse_root(who)


def _require_user(table: AuthTable, who: Identity, _: Request) -> KvError | None:
    return table.refuse_user(who)


def _allow_member_request(_: AuthTable, __: Identity, ___: Request) -> None:
    """Allow a request that a member proposes. If it acts for a client, the member has already checked permissions."""


def _require_root_unless_pruning(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.history.WhichOneof("op") in ("budget", "unread_bytes", "erase", "keep", "stop_keeping"):
        return table.refuse_root(who)
    return None  # the leader's own pruning has no user


def _require_root_to_correct_time(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.time.HasField("correct_to"):
        return table.refuse_root(who)
    return None  # moving a schedule is the leader's own request, which has no user


def _require_root_unless_counting(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.quota.HasField("count"):
        return None  # counting a prefix's usage is the leader's own request, which has no user
    return table.refuse_root(who)


def _require_user_unless_expiry(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if _is_lease_expiry(request):
        return None  # an expiry is the leader's own request, which has no user
    return table.refuse_user(who)


def _checked_elsewhere(_: AuthTable, __: Identity, ___: Request) -> None:
    """Require nothing here: `refuse_txn` checks the txn, and the queues check their own permissions."""


_RULES: Final[dict[str, Rule]] = {
    **dict.fromkeys(("put", "delete_range", "txn", "keys", "task"), _checked_elsewhere),
    "keys_expiry": _allow_member_request,
    "compaction": _require_root,
    "lease_grant": _require_user,
    "lease_revoke": _require_user_unless_expiry,
    "lease_checkpoint": _allow_member_request,
    "member_publish": _allow_member_request,
    "member_update": _allow_member_request,
    "alarm": _allow_member_request,
    "downgrade": _allow_member_request,
    "cluster_version": _allow_member_request,
    "feature_level": _allow_member_request,
    **dict.fromkeys(MANAGEMENT_HANDLERS, _require_root),
    "ack": _require_user,  # the queues check their own permissions
    "refusal": _require_user,
    "history": _require_root_unless_pruning,
    "time": _require_root_to_correct_time,
    "quota": _require_root_unless_counting,
    "authenticate": _allow_member_request,  # a member has checked the password; the user has no identity yet
}


def refuse_at_once(table: AuthTable, who: Identity, request: Request, txn: AnyTxn | None) -> KvError | None:
    """The part of `permission_error` that needs no state but the users and roles."""
    rule = _RULES.get(request.WhichOneof("op") or "")
    if rule is None:
        return errors.PERMISSION_DENIED
    refused = rule(table, who, request)
    if refused is None and txn is not None:
        return requests.refuse_txn(table, who, txn)
    return refused


async def permission_error(group: WriteGroup, request: Request, txn: AnyTxn | None, queues: Queues) -> KvError | None:
    """Return why the request is forbidden, or None. Call this only while authentication is on."""
    table = group.auth.table
    who = Identity(request.user, request.auth_revision)
    op = request.WhichOneof("op")
    if op is None:
        return None  # a request type from a newer version; applying it will stop this member
    if op == "auth_user_change_password" and _is_own_password(group, request):
        # The member has checked the current password at the request's auth revision. Refuse the request if that
        # revision is stale, so that it cannot overwrite a password that root has reset since.
        return table.refuse_stale(who)

    refused = refuse_at_once(table, who, request, txn)
    if refused is not None or table.is_root(who.user):
        return refused

    # Whoever controls a lease can delete its keys and stop its worker, and so needs the permissions for both.
    protects_workers = group.feature_level >= levels.ISOLATION  # older levels check only the keys
    for lease in _leases_used(request, txn, protects_workers):
        if protects_workers:
            worker_error = queues.refuse_lease(table, who, lease)
            if worker_error is not None:
                return worker_error
        if not table.may_write_everything(who.user):
            keys_error = await _require_writable_keys(group, table, who, lease)
            if keys_error is not None:
                return keys_error
    return None


def _leases_used(request: Request, txn: AnyTxn | None, protects_workers: bool) -> list[int]:
    """Return the leases to which a client attaches keys, that it revokes, or under which it registers a worker."""
    attached = [op.request_put.lease for op in all_ops(txn) if op.request_put.lease]
    leases = list(dict.fromkeys(attached))
    if request.HasField("lease_revoke") and not _is_lease_expiry(request):
        leases += request.lease_revoke.ids
    if protects_workers and request.task.HasField("work"):
        leases.append(request.task.work.worker)  # a worker's lease must not hold other users' keys
    return leases


def _is_lease_expiry(request: Request) -> bool:
    return request.lease_revoke.term != 0  # only the leader sets a term


def _is_own_password(group: WriteGroup, request: Request) -> bool:
    """Whether a user other than root changes their own password, at a feature level that allows it."""
    if group.feature_level < levels.TASK_INDEX:
        return False
    return request.user == request.auth_user_change_password.name and not group.auth.table.is_root(request.user)


async def _require_writable_keys(group: WriteGroup, table: AuthTable, who: Identity, lease: int) -> KvError | None:
    """Check that the user may write all keys of a lease."""
    budget = group.budget()
    if not group.has_lease(lease):
        return None
    unchecked_keys = group.leases.keys(lease)
    while (key := next(unchecked_keys, None)) is not None:
        error = table.refuse_write(who, key)
        if error is None:
            # Restart the scan after the permitted range, which bounds the cost.
            end_of_permission = table.writable_until(who.user, key)
            if end_of_permission is None:
                return None  # the user may write all further keys
            unchecked_keys = group.leases.keys(lease, end_of_permission)
        elif _still_belongs_to_lease(group, key, lease):
            return error
        await budget.pause_if_spent()
    return None


def _still_belongs_to_lease(group: WriteGroup, key: bytes, lease: int) -> bool:
    """The index of a lease's keys may be stale, so the key itself decides."""
    kv = group.get_latest(key)
    return kv is not None and lease_of(kv) == lease

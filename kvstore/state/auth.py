"""Authorisation in apply: each request is checked against the state that it is applied to, identically on every member.

A request carries its user and the auth revision at which the user was identified. The service has already checked it,
but on an older state: only here is it certain that no user, role or permission has changed in between.

`_RULES` says what each type of request requires. A type that is missing there is refused.
"""

from collections.abc import Callable
from typing import Any, Final

from kvstore import errors
from kvstore.auth import manage, requests
from kvstore.auth.changes import AuthChanges, TokenChange
from kvstore.auth.table import AuthTable, Identity
from kvstore.common.transactions import AnyTxn, all_ops
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.leases import lease_of
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.state.tasks.admission.permissions import refuse_controlling_worker
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.txn import AppliedResult

# A rule returns the error that forbids a request, or None if the request is allowed.
Rule = Callable[[AuthTable, Identity, Request], KvError | None]


def _require_root(table: AuthTable, who: Identity, _: Request) -> KvError | None:
    return table.refuse_root(who)


def _require_user(table: AuthTable, who: Identity, _: Request) -> KvError | None:
    return table.refuse_user(who)


def _allow_member_request(_: AuthTable, __: Identity, ___: Request) -> None:
    """Allow a request that a member proposes. If it acts for a client, the member has already checked permissions."""


def _history_rule(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.history.WhichOneof("op") in ("budget", "unread_bytes", "erase"):
        return table.refuse_root(who)
    return None  # the leader's own pruning has no user


def _time_rule(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.time.HasField("correct_to"):
        return table.refuse_root(who)
    return None  # moving a schedule is the leader's own request, which has no user


def _quota_rule(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    if request.quota.HasField("count"):
        return None  # counting a prefix's usage is the leader's own request, which has no user
    return table.refuse_root(who)


def _lease_revoke_rule(table: AuthTable, who: Identity, request: Request) -> KvError | None:
    is_expiry = request.lease_revoke.term != 0
    if is_expiry:
        return None  # an expiry is the leader's own request, which has no user
    return table.refuse_user(who)


def _checked_elsewhere(_: AuthTable, __: Identity, ___: Request) -> None:
    """Require nothing here: `refuse` checks the request's txn, and tasks/admission/permissions.py checks its queues."""


# Handlers for the requests that change users and roles, keyed by the name of the Request field that they receive.
_MANAGEMENT_HANDLERS: Final[dict[str, Callable[[AuthChanges, Any], KvError | None]]] = {
    "auth_enable": lambda changes, _: manage.enable(changes),
    "auth_disable": lambda changes, _: manage.disable(changes),
    "access": lambda changes, request: changes.set_workers_need_write(request.workers_need_write),
    "auth_user_add": manage.user_add,
    "auth_user_delete": manage.user_delete,
    "auth_user_change_password": manage.user_change_password,
    "auth_user_grant_role": manage.user_grant_role,
    "auth_user_revoke_role": manage.user_revoke_role,
    "auth_role_add": manage.role_add,
    "auth_role_delete": manage.role_delete,
    "auth_role_grant_permission": manage.role_grant_permission,
    "auth_role_revoke_permission": manage.role_revoke_permission,
}
_RULES: Final[dict[str, Rule]] = {
    **dict.fromkeys(("put", "delete_range", "txn", "keys", "task"), _checked_elsewhere),
    "keys_expiry": _allow_member_request,
    "compaction": _require_root,
    "lease_grant": _require_user,
    "lease_revoke": _lease_revoke_rule,
    "lease_checkpoint": _allow_member_request,
    "member_publish": _allow_member_request,
    "member_update": _allow_member_request,
    "alarm": _allow_member_request,
    "downgrade": _allow_member_request,
    "cluster_version": _allow_member_request,
    "feature_level": _allow_member_request,
    **dict.fromkeys(_MANAGEMENT_HANDLERS, _require_root),
    "ack": _require_user,  # state/tasks/commands/attempts.py checks the queues
    "history": _history_rule,
    "time": _time_rule,
    "quota": _quota_rule,
    "authenticate": _allow_member_request,  # a member has checked the password; the user has no identity yet
}


def refuse_at_once(table: AuthTable, who: Identity, request: Request, txn: AnyTxn | None) -> KvError | None:
    """The part of `refuse` that needs no state but the users and roles."""
    rule = _RULES.get(request.WhichOneof("op") or "")
    if rule is None:
        return errors.PERMISSION_DENIED
    refused = rule(table, who, request)
    if refused is None and txn is not None:
        return requests.refuse_txn(table, who, txn)
    return refused


async def refuse(group: WriteGroup, request: Request, txn: AnyTxn | None, ledger: Ledger) -> KvError | None:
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

    # To attach a key to a lease or to revoke a lease, the user must be allowed to write all keys of that lease.
    has_isolation = group.feature_level >= schema.LEVEL_ISOLATION
    for lease in _leases_used(request, txn, has_isolation):
        if has_isolation:
            refused = refuse_controlling_worker(table, who, lease, ledger)
        if refused is None and not table.may_write_everything(who.user):
            refused = await _refuse_lease(group, table, who, lease)
        if refused is not None:
            return refused
    return None


def _leases_used(request: Request, txn: AnyTxn | None, has_isolation: bool) -> list[int]:
    """Return the leases to which a client attaches keys, that it revokes, or under which it registers a worker."""
    attached = [op.request_put.lease for op in all_ops(txn) if op.request_put.lease]
    leases = list(dict.fromkeys(attached))
    if request.HasField("lease_revoke") and not request.lease_revoke.term:
        leases += request.lease_revoke.ids
    if has_isolation and request.task.HasField("work"):
        leases.append(request.task.work.worker)  # a worker's lease must not hold other users' keys
    return leases


def _is_own_password(group: WriteGroup, request: Request) -> bool:
    """Whether a user other than root changes their own password, at a feature level that allows it."""
    if group.feature_level < schema.LEVEL_TASK_INDEX:
        return False
    return request.user == request.auth_user_change_password.name and not group.auth.table.is_root(request.user)


async def _refuse_lease(group: WriteGroup, table: AuthTable, who: Identity, lease: int) -> KvError | None:
    """Check that the user may write all keys of a lease.

    Once a key is found to be writable, the rest of its permitted range is skipped, which bounds the cost. A key that is
    not writable causes a refusal, unless its index entry is stale and it no longer belongs to the lease.
    """
    budget = group.budget()
    if not group.has_lease(lease):
        return None
    keys = group.leases.keys(lease)
    while (key := next(keys, None)) is not None:
        refused = table.refuse_write(who, key)
        if refused is None:
            end = table.writable_until(who.user, key)
            if end is None:
                return None  # the user may write all further keys
            keys = group.leases.keys(lease, end)
        else:
            kv = group.get_latest(key)
            if kv is not None and lease_of(kv) == lease:
                return refused
        await budget.pause_if_spent()
    return None


# -- the requests of the Auth service ----------------------------------------------------------------

AUTH_OPS: Final = frozenset((*_MANAGEMENT_HANDLERS, "authenticate"))


def apply_auth(group: WriteGroup, request: Request) -> AppliedResult | KvError:
    op = request.WhichOneof("op") or ""
    if op == "authenticate":
        refused = _authenticate(group, request)
    else:
        handler = _MANAGEMENT_HANDLERS[op]
        refused = handler(group.auth, getattr(request, op))
    if refused is not None:
        return refused
    return AppliedResult(group.current_revision, b"")


def _authenticate(group: WriteGroup, request: Request) -> KvError | None:
    """Confirm a login whose password a member has checked, and register its token, if it has one."""
    table = group.auth.table
    login = request.authenticate
    if not table.enabled:
        return errors.AUTH_NOT_ENABLED
    user = table.users.get(login.user)
    if user is None or user.options.no_password:
        return errors.AUTH_FAILED
    if request.auth_revision != table.revision:
        # The password may have changed since it was checked. This error makes the member check it again.
        return errors.AUTH_OLD_REVISION
    if login.token:
        group.auth.tokens.append(TokenChange(login.user, login.token, group.entry_time))
    return None

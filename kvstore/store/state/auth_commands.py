"""Applies the requests of the Auth service: logins, and changes of users and roles. auth.py has authorised them."""

from collections.abc import Callable
from typing import Any, Final

from kvstore import errors
from kvstore.auth import manage
from kvstore.auth.changes import AuthChanges, TokenChange
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

# Handlers for the requests that change users and roles, keyed by the name of the Request field that they receive.
MANAGEMENT_HANDLERS: Final[dict[str, Callable[[AuthChanges, Any], KvError | None]]] = {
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
AUTH_OPS: Final = frozenset((*MANAGEMENT_HANDLERS, "authenticate"))


def apply_auth(group: WriteGroup, request: Request) -> AppliedResult | KvError:
    op = request.WhichOneof("op") or ""
    if op == "auth_user_delete" and group.feature_level < levels.DELETED_USERS:
        request.auth_user_delete.ClearField("cluster_keys")
    if op == "authenticate":
        refused = _authenticate(group, request)
    else:
        handler = MANAGEMENT_HANDLERS[op]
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

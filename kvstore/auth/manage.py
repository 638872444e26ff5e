"""Executes the requests of the Auth service, with etcd's checks in etcd's order (server/auth/store.go).

Each function takes the uncommitted changes and a request. It returns None on success, or the reason for a refusal. A
refused request changes nothing. The caller's permissions are checked elsewhere (kvstore/store/state/auth.py).
"""

import binascii
from base64 import b64decode
from operator import attrgetter
from typing import Final

from kvstore import errors
from kvstore.auth.changes import AuthChanges
from kvstore.auth.table import ROOT
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission, Role, User, UserAddOptions
from kvstore.pb.command_pb2 import UserAdd, UserDelete

OPEN_END: Final = b"\0"  # as a range_end: all keys from the start key on
NAME_BYTES_MAX: Final = 32768  # a longer name cannot be a key in a snapshot file, and crashes etcd


def enable(changes: AuthChanges) -> KvError | None:
    table = changes.table
    if table.enabled:
        return None
    if ROOT not in table.users:
        return errors.ROOT_USER_NOT_EXIST
    if not table.is_root(ROOT):
        return errors.ROOT_ROLE_NOT_EXIST
    changes.enable()
    return None


def disable(changes: AuthChanges) -> KvError | None:
    if changes.table.enabled:
        changes.disable()
    return None


# Users


def user_add(changes: AuthChanges, request: UserAdd) -> KvError | None:
    if not request.name:
        return errors.USER_EMPTY
    if len(request.name.encode()) > NAME_BYTES_MAX:
        return errors.REQUEST_TOO_LARGE
    if request.name in changes.table.users:
        return errors.USER_EXISTS
    deletion = changes.table.deleted.get(request.name)
    if deletion is not None and not set(deletion.cluster_keys).isdisjoint(request.cluster_keys):
        return errors.USER_WAS_DELETED

    no_password = request.options.no_password
    password = b"" if no_password else _decode_password_hash(request.hashedPassword)
    if password is None:
        return errors.NO_PASSWORD_USER
    if deletion is not None:
        changes.forget_deletion(request.name)
    options = UserAddOptions(no_password=no_password)
    changes.put_user(User(name=request.name.encode(), password=password, options=options))
    return None


def user_delete(changes: AuthChanges, request: UserDelete) -> KvError | None:
    if changes.table.enabled and request.name == ROOT:
        return errors.INVALID_AUTH_MANAGEMENT
    if request.name not in changes.table.users:
        return errors.USER_NOT_FOUND
    changes.delete_user(request.name)
    if request.cluster_keys and request.name != ROOT:  # a cluster with a key cannot be without root
        changes.remember_deletion(UserDelete(name=request.name, cluster_keys=request.cluster_keys))
    changes.revoke_tokens(request.name)
    return None


def user_change_password(changes: AuthChanges, request: pb.AuthUserChangePasswordRequest) -> KvError | None:
    user = changes.table.users.get(request.name)
    if user is None:
        return errors.USER_NOT_FOUND
    password = b"" if user.options.no_password else _decode_password_hash(request.hashedPassword)
    if password is None:
        return errors.NO_PASSWORD_USER
    changes.put_user(User(name=user.name, password=password, roles=user.roles, options=user.options))
    changes.revoke_tokens(request.name)
    return None


def user_grant_role(changes: AuthChanges, request: pb.AuthUserGrantRoleRequest) -> KvError | None:
    user = changes.table.users.get(request.user)
    if user is None:
        return errors.USER_NOT_FOUND
    # The root role need not exist, because its permissions follow from its name.
    if request.role != ROOT and request.role not in changes.table.roles:
        return errors.ROLE_NOT_FOUND
    if request.role not in user.roles:
        changes.put_user(_with_roles(user, [*user.roles, request.role]))
    return None


def user_revoke_role(changes: AuthChanges, request: pb.AuthUserRevokeRoleRequest) -> KvError | None:
    if changes.table.enabled and request.name == ROOT and request.role == ROOT:
        return errors.INVALID_AUTH_MANAGEMENT
    user = changes.table.users.get(request.name)
    if user is None:
        return errors.USER_NOT_FOUND
    if request.role not in user.roles:
        return errors.ROLE_NOT_GRANTED
    changes.put_user(_without_role(user, request.role))
    return None


# Roles


def role_add(changes: AuthChanges, request: pb.AuthRoleAddRequest) -> KvError | None:
    if not request.name:
        return errors.ROLE_EMPTY
    if len(request.name.encode()) > NAME_BYTES_MAX:
        return errors.REQUEST_TOO_LARGE
    if request.name in changes.table.roles:
        return errors.ROLE_EXISTS
    changes.put_role(Role(name=request.name.encode()))
    return None


def role_delete(changes: AuthChanges, request: pb.AuthRoleDeleteRequest) -> KvError | None:
    table = changes.table
    if table.enabled and request.role == ROOT:
        return errors.INVALID_AUTH_MANAGEMENT
    if request.role not in table.roles:
        return errors.ROLE_NOT_FOUND

    grantees = [user for user in table.users.values() if request.role in user.roles]
    changes.delete_role(request.role, [_without_role(user, request.role) for user in grantees])
    return None


def role_grant_permission(changes: AuthChanges, request: pb.AuthRoleGrantPermissionRequest) -> KvError | None:
    if not request.HasField("perm"):
        return errors.PERMISSION_NOT_GIVEN
    permission = request.perm
    if not is_valid_range(permission.key, permission.range_end):
        return errors.INVALID_AUTH_MANAGEMENT
    role = changes.table.roles.get(request.name)
    if role is None:
        return errors.ROLE_NOT_FOUND

    permissions = _permissions_except(role, permission.key, permission.range_end)
    permissions.append(permission)
    permissions.sort(key=attrgetter("key"))
    changes.put_role(Role(name=role.name, keyPermission=permissions))
    return None


def role_revoke_permission(changes: AuthChanges, request: pb.AuthRoleRevokePermissionRequest) -> KvError | None:
    role = changes.table.roles.get(request.role)
    if role is None:
        return errors.ROLE_NOT_FOUND

    remaining = _permissions_except(role, request.key, request.range_end)
    if len(remaining) == len(role.keyPermission):
        return errors.PERMISSION_NOT_GRANTED
    changes.put_role(Role(name=role.name, keyPermission=remaining))
    return None


def is_valid_range(key: bytes, range_end: bytes) -> bool:
    """Whether the range holds at least one key. An empty `range_end` means only `key` itself."""
    if not key:
        return False
    return range_end in (b"", OPEN_END) or key < range_end


def _permissions_except(role: Role, key: bytes, range_end: bytes) -> list[Permission]:
    """Return the role's permissions without the one for exactly this range."""
    return [other for other in role.keyPermission if (other.key, other.range_end) != (key, range_end)]


def _with_roles(user: User, roles: list[str]) -> User:
    return User(name=user.name, password=user.password, roles=sorted(roles), options=user.options)


def _without_role(user: User, role: str) -> User:
    return _with_roles(user, [other for other in user.roles if other != role])


def _decode_password_hash(hashed: str) -> bytes | None:
    """Decode a bcrypt hash from base64, which etcd's log uses too. Return None if the base64 is malformed."""
    try:
        return b64decode(hashed, validate=True)
    except binascii.Error, ValueError:
        return None

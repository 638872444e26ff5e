"""Users, roles and permissions: `client.auth`.

    await client.auth.user_add("ann", "secret")
    await client.auth.role_add("web")
    await client.auth.role_grant_permission("web", "readwrite", "web/", prefix=True)
    await client.auth.user_grant_role("ann", "web")

Add the user `root` with the role `root` before `enable`. From then on every client needs `user` and `password`.
"""

from dataclasses import dataclass
from typing import Any, Final, Literal, final
from urllib.parse import quote

from kvstore.client.calls import Calls, with_header
from kvstore.client.calls.credentials import Credentials
from kvstore.client.types import Bytes, Header, key_range
from kvstore.common.reserved import CURRENT_PASSWORD
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission as PermissionMessage
from kvstore.pb.auth_pb2 import UserAddOptions
from kvstore.pb.command_pb2 import AccessSettings
from kvstore.pb.peer_pb2 import AccessRequest, AccessResponse

Kind = Literal["read", "write", "readwrite"]
_KINDS: Final[dict[Kind, PermissionMessage.Type.ValueType]] = {
    "read": PermissionMessage.READ,
    "write": PermissionMessage.WRITE,
    "readwrite": PermissionMessage.READWRITE,
}
_NAMES: Final[dict[int, Kind]] = {value: name for name, value in _KINDS.items()}


@dataclass(frozen=True, slots=True)
class AuthStatus:
    """Whether authentication is enabled, and the revision of the users and roles."""

    header: Header
    enabled: bool
    revision: int


@dataclass(frozen=True, slots=True)
class Names:
    """Names of users or of roles."""

    header: Header
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Permission:
    """A permission to read or write a key or a range of keys."""

    kind: Kind
    key: bytes
    range_end: bytes  # empty for a single key; a NUL byte for all keys from `key` on

    @staticmethod
    def of(message: PermissionMessage) -> Permission:
        return Permission(_NAMES.get(message.permType, "read"), message.key, message.range_end)


@dataclass(frozen=True, slots=True)
class Role:
    """A role and its permissions."""

    header: Header
    name: str
    permissions: tuple[Permission, ...]


@dataclass(frozen=True, slots=True)
class Access:
    """The cluster's access settings, and the keys that the user may read."""

    workers_need_write: bool
    queue_readers: tuple[str, ...]  # only for root: up to 100 users who may read a task queue, but not write it
    readable: tuple[tuple[bytes, bytes], ...]  # pairs of key and range_end, in order

    @staticmethod
    def of(message: AccessResponse) -> Access:
        readable = tuple([(permission.key, permission.range_end) for permission in message.readable])
        return Access(message.workers_need_write, tuple(message.queue_readers), readable)


@final
class AuthCalls:
    """The calls for role-based access control (RBAC), available as `client.auth`."""

    def __init__(self, calls: Calls, credentials: Credentials | None = None) -> None:
        self._calls = calls
        self._credentials = credentials

    async def _read(self, rpc: str, request: Any, timeout: float | None) -> Any:
        return await self._calls.read(lambda endpoint: getattr(endpoint.auth, rpc), request, timeout)

    async def _change(self, rpc: str, request: Any, timeout: float | None) -> Header:
        response = await self._calls.mutate(lambda endpoint: getattr(endpoint.auth, rpc), request, timeout)
        return Header.of(response.header)

    async def enable(self, *, timeout: float | None = None) -> Header:
        """Enable authentication. The user `root` must exist and have the role `root`."""
        return await self._change("AuthEnable", pb.AuthEnableRequest(), timeout)

    async def disable(self, *, timeout: float | None = None) -> Header:
        """Disable authentication, which gives every client full access."""
        return await self._change("AuthDisable", pb.AuthDisableRequest(), timeout)

    async def status(self, *, timeout: float | None = None) -> AuthStatus:
        """Return whether authentication is enabled, and the revision of the users and roles."""
        response = await self._read("AuthStatus", pb.AuthStatusRequest(), timeout)
        return AuthStatus(Header.of(response.header), response.enabled, response.authRevision)

    async def access(self, *, timeout: float | None = None) -> Access:
        """Return the cluster's access settings, and the keys that the user may read. Not in etcd."""
        return Access.of(await self._calls.read(lambda e: e.peers.Access, AccessRequest(), timeout))

    async def set_access(self, *, workers_need_write: bool, timeout: float | None = None) -> Access:
        """Require `readwrite` on a queue from its workers, as feature level 12 always does. Requires root. Not in etcd.

        workers_need_write: must be True.
        """
        request = AccessSettings(workers_need_write=workers_need_write)
        return Access.of(await self._calls.mutate(lambda e: e.peers.SetAccess, request, timeout))

    # Users

    async def user_add(self, name: str, password: str | None, *, timeout: float | None = None) -> Header:
        """Create a user. If `password` is None, the user needs a client certificate or an OpenID Connect token."""
        request = pb.AuthUserAddRequest(name=name, password=password or "")
        if password is None:
            request.options.CopyFrom(UserAddOptions(no_password=True))
        return await self._change("UserAdd", request, timeout)

    async def user_get(self, name: str, *, timeout: float | None = None) -> Names:
        """Return a user's roles."""
        response = await self._read("UserGet", pb.AuthUserGetRequest(name=name), timeout)
        return Names(Header.of(response.header), tuple(response.roles))

    async def user_list(self, *, timeout: float | None = None) -> Names:
        """Return the names of all users."""
        response = await self._read("UserList", pb.AuthUserListRequest(), timeout)
        return Names(Header.of(response.header), tuple(response.users))

    async def user_delete(self, name: str, *, timeout: float | None = None) -> Header:
        """Delete a user, but not its quota. Raises `PreconditionFailed` if there is no such user."""
        return await self._change("UserDelete", pb.AuthUserDeleteRequest(name=name), timeout)

    async def user_change_password(
        self, name: str, password: str, *, current_password: str = "", timeout: float | None = None
    ) -> Header:
        """Change a user's password. The user's other clients must then log in with the new one.

        current_password: lets users without the role root change their own password.
        """
        request = pb.AuthUserChangePasswordRequest(name=name, password=password)

        def method(endpoint: Any) -> Any:
            send = endpoint.auth.UserChangePassword
            if current_password:
                return with_header(send, (CURRENT_PASSWORD, quote(current_password)))
            return send

        response = await self._calls.mutate(method, request, timeout)
        if self._credentials is not None:
            self._credentials.password_changed(name, password)
        return Header.of(response.header)

    async def user_grant_role(self, name: str, role: str, *, timeout: float | None = None) -> Header:
        """Grant a role to a user."""
        return await self._change("UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=role), timeout)

    async def user_revoke_role(self, name: str, role: str, *, timeout: float | None = None) -> Header:
        """Revoke a role from a user."""
        return await self._change("UserRevokeRole", pb.AuthUserRevokeRoleRequest(name=name, role=role), timeout)

    # Roles

    async def role_add(self, name: str, *, timeout: float | None = None) -> Header:
        """Create a role without permissions."""
        return await self._change("RoleAdd", pb.AuthRoleAddRequest(name=name), timeout)

    async def role_get(self, name: str, *, timeout: float | None = None) -> Role:
        """Return a role's permissions."""
        response = await self._read("RoleGet", pb.AuthRoleGetRequest(role=name), timeout)
        return Role(Header.of(response.header), name, tuple(map(Permission.of, response.perm)))

    async def role_list(self, *, timeout: float | None = None) -> Names:
        """Return the names of all roles."""
        response = await self._read("RoleList", pb.AuthRoleListRequest(), timeout)
        return Names(Header.of(response.header), tuple(response.roles))

    async def role_delete(self, name: str, *, timeout: float | None = None) -> Header:
        """Delete a role and revoke it from all users."""
        return await self._change("RoleDelete", pb.AuthRoleDeleteRequest(role=name), timeout)

    async def role_grant_permission(
        self,
        role: str,
        kind: Kind,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        timeout: float | None = None,
    ) -> Header:
        """Grant a role "read", "write" or "readwrite" permission on keys, which are selected as for `Client.get`."""
        first, end = key_range(key, range_end, prefix, from_key)
        perm = PermissionMessage(permType=_KINDS[kind], key=first, range_end=end)
        request = pb.AuthRoleGrantPermissionRequest(name=role, perm=perm)
        return await self._change("RoleGrantPermission", request, timeout)

    async def role_revoke_permission(
        self,
        role: str,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        timeout: float | None = None,
    ) -> Header:
        """Revoke a permission from a role. The range must exactly match a granted range."""
        first, end = key_range(key, range_end, prefix, from_key)
        request = pb.AuthRoleRevokePermissionRequest(role=role, key=first, range_end=end)
        return await self._change("RoleRevokePermission", request, timeout)

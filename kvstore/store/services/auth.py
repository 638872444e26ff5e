"""etcdserverpb.Auth: users, roles, permissions and logins.

Changes go through the log, with a bcrypt hash instead of the password. The password is removed from the request before
anything else is done, so that nothing can print it (CVE-2021-28235). Reads wait until this member has applied all
acknowledged changes. kvstore/auth/methods.py and kvstore/store/state/auth.py say who may do what.

`table.refuse_root(who)` returns an error unless the caller is root, and `check` raises that error.
"""

from typing import Any, Final
from urllib.parse import unquote

from kvstore import errors
from kvstore.auth.table import ROOT, Identity
from kvstore.common.reserved import CURRENT_PASSWORD
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.rpc_pb2_grpc import AuthServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.services.auth_changes import AuthChanges, PasswordRequest
from kvstore.store.services.permissions import check, identify
from kvstore.store.state.command import Op

# What RoleGet shows for the role root: permission for everything.
ROOT_PERMISSION: Final = Permission(permType=Permission.READWRITE, key=b"", range_end=b"\0")


def _take_password(request: PasswordRequest) -> str:
    """Remove the password from the request and return it. A hash that the client has sent is discarded."""
    password = request.password
    request.ClearField("password")
    request.ClearField("hashedPassword")
    return password


class AuthService(AuthServicer):
    def __init__(self, replica: Replica, auth: Auth) -> None:
        self._replica = replica
        self._auth = auth
        self._changes = AuthChanges(replica, auth)

    async def _read_barrier(self) -> pb.ResponseHeader:
        """Wait until this member has applied all acknowledged changes, and return the header for a response."""
        await self._replica.linearizable()
        return self._replica.header_message(self._replica.store.current_revision)

    def _require_root(self, context: Any) -> Identity:
        who = identify(self._auth, context)
        check(self._auth.table.refuse_root(who))
        return who

    # Enabling and disabling authentication, and logins

    async def AuthEnable(self, request: pb.AuthEnableRequest, context: Any) -> pb.AuthEnableResponse:
        header = await self._changes.propose(Op.AUTH_ENABLE, request, context)
        return pb.AuthEnableResponse(header=header)

    async def AuthDisable(self, request: pb.AuthDisableRequest, context: Any) -> pb.AuthDisableResponse:
        if self._replica.config.auth.is_required:
            raise errors.KvError(errors.Code.FAILED_PRECONDITION, "kvstore: --cluster-key requires authentication")
        header = await self._changes.propose(Op.AUTH_DISABLE, request, context)
        return pb.AuthDisableResponse(header=header)

    async def AuthStatus(self, request: pb.AuthStatusRequest, context: Any) -> pb.AuthStatusResponse:
        header = await self._read_barrier()
        table = self._auth.table
        return pb.AuthStatusResponse(header=header, enabled=table.enabled, authRevision=table.revision)

    async def Authenticate(self, request: pb.AuthenticateRequest, context: Any) -> pb.AuthenticateResponse:
        name = request.name
        password = request.password
        request.ClearField("password")
        await self._replica.linearizable()
        token = await self._auth.log_in(name, password)
        header = self._replica.header_message(self._replica.store.current_revision)
        return pb.AuthenticateResponse(header=header, token=token)

    # Users

    async def UserAdd(self, request: pb.AuthUserAddRequest, context: Any) -> pb.AuthUserAddResponse:
        password = _take_password(request)
        header = await self._changes.propose_with_password(
            Op.AUTH_USER_ADD, request, context, password=None if request.options.no_password else password
        )
        return pb.AuthUserAddResponse(header=header)

    async def UserGet(self, request: pb.AuthUserGetRequest, context: Any) -> pb.AuthUserGetResponse:
        header = await self._read_barrier()
        table = self._auth.table
        who = identify(self._auth, context)
        if not who.user or who.user != request.name:  # only root may read other users
            check(table.refuse_root(who))
        user = table.users.get(request.name)
        if user is None:
            raise errors.USER_NOT_FOUND.fresh()
        return pb.AuthUserGetResponse(header=header, roles=user.roles)

    async def UserList(self, request: pb.AuthUserListRequest, context: Any) -> pb.AuthUserListResponse:
        header = await self._read_barrier()
        table = self._auth.table
        self._require_root(context)
        return pb.AuthUserListResponse(header=header, users=sorted(table.users, key=str.encode))

    async def UserDelete(self, request: pb.AuthUserDeleteRequest, context: Any) -> pb.AuthUserDeleteResponse:
        header = await self._changes.propose(Op.AUTH_USER_DELETE, request, context)
        return pb.AuthUserDeleteResponse(header=header)

    async def UserChangePassword(
        self, request: pb.AuthUserChangePasswordRequest, context: Any
    ) -> pb.AuthUserChangePasswordResponse:
        password = _take_password(request)
        who = await self._authorize_password_change(request.name, password, context)
        # As in etcd, an empty password removes the old one, after which no password is accepted.
        header = await self._changes.propose_with_password(
            Op.AUTH_USER_CHANGE_PASSWORD, request, context, password=password or None, who=who
        )
        return pb.AuthUserChangePasswordResponse(header=header)

    async def _authorize_password_change(self, name: str, new_password: str, context: Any) -> Identity:
        """Require the current password unless the caller is root, so that a stolen token cannot seize an account.

        Returns the caller's identity with the auth revision of this check, so that apply notices a later change.
        """
        current_password = unquote(ContextCaller(context).text(CURRENT_PASSWORD))  # percent-encoded metadata
        if not current_password:  # only root may omit it
            return self._require_root(context)

        await self._replica.linearizable()
        who = identify(self._auth, context)
        if self._auth.table.enabled:
            await self._authorize_by_current_password(who, name, current_password, new_password)
        return who

    async def _authorize_by_current_password(
        self, who: Identity, name: str, current_password: str, new_password: str
    ) -> None:
        auth = self._auth
        not_root_error = auth.table.refuse_root(who)
        if who.user != name:  # only root may change the passwords of other users
            check(not_root_error)
        await auth.check_password(auth.table, name, current_password)
        if not_root_error is None:
            return

        # An ordinary user is changing their own password.
        if not new_password:
            raise errors.KvError(errors.Code.INVALID_ARGUMENT, "kvstore: the new password is empty")

    async def UserGrantRole(self, request: pb.AuthUserGrantRoleRequest, context: Any) -> pb.AuthUserGrantRoleResponse:
        header = await self._changes.propose(Op.AUTH_USER_GRANT_ROLE, request, context)
        return pb.AuthUserGrantRoleResponse(header=header)

    async def UserRevokeRole(
        self, request: pb.AuthUserRevokeRoleRequest, context: Any
    ) -> pb.AuthUserRevokeRoleResponse:
        header = await self._changes.propose(Op.AUTH_USER_REVOKE_ROLE, request, context)
        return pb.AuthUserRevokeRoleResponse(header=header)

    # Roles

    async def RoleAdd(self, request: pb.AuthRoleAddRequest, context: Any) -> pb.AuthRoleAddResponse:
        header = await self._changes.propose(Op.AUTH_ROLE_ADD, request, context)
        return pb.AuthRoleAddResponse(header=header)

    async def RoleGet(self, request: pb.AuthRoleGetRequest, context: Any) -> pb.AuthRoleGetResponse:
        header = await self._read_barrier()
        table = self._auth.table
        who = identify(self._auth, context)
        user = table.users.get(who.user)
        is_own_role = user is not None and request.role in user.roles
        if not is_own_role:  # only root may read the other roles
            check(table.refuse_root(who))
        role = table.roles.get(request.role)
        if role is None:
            raise errors.ROLE_NOT_FOUND.fresh()
        permissions = [ROOT_PERMISSION] if request.role == ROOT else role.keyPermission
        return pb.AuthRoleGetResponse(header=header, perm=permissions)

    async def RoleList(self, request: pb.AuthRoleListRequest, context: Any) -> pb.AuthRoleListResponse:
        header = await self._read_barrier()
        table = self._auth.table
        self._require_root(context)
        return pb.AuthRoleListResponse(header=header, roles=sorted(table.roles, key=str.encode))

    async def RoleDelete(self, request: pb.AuthRoleDeleteRequest, context: Any) -> pb.AuthRoleDeleteResponse:
        header = await self._changes.propose(Op.AUTH_ROLE_DELETE, request, context)
        return pb.AuthRoleDeleteResponse(header=header)

    async def RoleGrantPermission(
        self, request: pb.AuthRoleGrantPermissionRequest, context: Any
    ) -> pb.AuthRoleGrantPermissionResponse:
        header = await self._changes.propose(Op.AUTH_ROLE_GRANT_PERMISSION, request, context)
        return pb.AuthRoleGrantPermissionResponse(header=header)

    async def RoleRevokePermission(
        self, request: pb.AuthRoleRevokePermissionRequest, context: Any
    ) -> pb.AuthRoleRevokePermissionResponse:
        header = await self._changes.propose(Op.AUTH_ROLE_REVOKE_PERMISSION, request, context)
        return pb.AuthRoleRevokePermissionResponse(header=header)

"""etcdserverpb.Auth: users, roles, permissions and logins.

Changes go through the log, with a bcrypt hash instead of the password. The password is removed from the request before
anything else is done, so that nothing can print it (CVE-2021-28235). Reads are answered from the state after a read
barrier. kvstore/auth/methods.py and kvstore/state/auth.py say who may do what.
"""

from base64 import b64decode
from typing import Any, Final
from urllib.parse import unquote

from google.protobuf.message import Message

from kvstore import errors
from kvstore.auth.table import ROOT, AuthTable, Identity
from kvstore.common.idempotency import KEY_REUSED
from kvstore.common.reserved import CURRENT_PASSWORD
from kvstore.mvcc.schema import LEVEL_TASK_INDEX
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.rpc_pb2_grpc import AuthServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.server.replica import try_linearizable
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.server import KvServer
from kvstore.services.permissions import check, identify
from kvstore.state.command import Op

# What RoleGet shows for the role root: permission for everything.
ROOT_PERMISSION: Final = Permission(permType=Permission.READWRITE, key=b"", range_end=b"\0")

# Maximum total size of all users and roles. Every member keeps them in memory.
TABLE_BYTES_MAX: Final = 16 << 20
PERMISSIONS_MAX: Final = 10_000  # maximum permissions per role; each change to a role rewrites all of them
_GROWING_OPS: Final = (Op.AUTH_USER_ADD, Op.AUTH_USER_GRANT_ROLE, Op.AUTH_ROLE_ADD, Op.AUTH_ROLE_GRANT_PERMISSION)


def _check_room(table: AuthTable, request: Message) -> None:
    """Raises KvError if the request would make the users and roles too large."""
    if isinstance(request, pb.AuthRoleGrantPermissionRequest):
        role = table.roles.get(request.name)
        if role is not None and len(role.keyPermission) >= PERMISSIONS_MAX:
            raise _no_room(f"a role can have at most {PERMISSIONS_MAX} permissions; use prefixes, or another role")

    messages = (request, *table.users.values(), *table.roles.values())
    if sum([message.ByteSize() for message in messages]) > TABLE_BYTES_MAX:
        raise _no_room(f"users and roles may take {TABLE_BYTES_MAX >> 20} MiB together; delete some first")


def _no_room(reason: str) -> errors.KvError:
    return errors.KvError(errors.Code.RESOURCE_EXHAUSTED, f"kvstore: {reason}")


class AuthService(AuthServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server

    async def _change(
        self, op: Op, request: Message, context: Any, password: str = "", hashed: str = "", who: Identity | None = None
    ) -> pb.ResponseHeader:
        """Propose a change of users or roles. The caller has removed any password from `request`; `hashed` is its hash.

        The idempotency tag omits the password, which could be brute-forced from the tag's fast digest. It also omits
        the bcrypt hash, which differs in each attempt. To verify that a retry has the same password, apply returns the
        first attempt's hash, and this method checks the password against it.
        """
        who = who or identify(self._server, context)
        tag = idempotency_tag_of(ContextCaller(context), bytes([op, bool(hashed)]), request.SerializeToString())
        if isinstance(request, pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest):
            request.hashedPassword = hashed
        if op in _GROWING_OPS:
            _check_room(self._server.auth.table, request)

        result = await self._server.propose_one(op, request.SerializeToString(), who.user, who.revision, tag=tag)
        # The result has a body only for a retry: the password hash of the first attempt.
        if result.body and not await self._server.auth.passwords.fits(password, b64decode(result.body)):
            raise KEY_REUSED.fresh()

        if not self._server.leads:
            # A follower may commit before the leader does. Calls that need no quorum are authorized by each member's
            # own state, so wait for a round trip, in which the leader learns of the commit and passes it on.
            await try_linearizable(self._server)
        return self._server.header_message(result.revision)

    async def _read_barrier(self) -> pb.ResponseHeader:
        """Wait until this member has applied all acknowledged changes, and return the header for a response."""
        await self._server.linearizable()
        return self._server.header_message(self._server.store.current_revision)

    # Enabling and disabling authentication, and logins

    async def AuthEnable(self, request: pb.AuthEnableRequest, context: Any) -> pb.AuthEnableResponse:
        return pb.AuthEnableResponse(header=await self._change(Op.AUTH_ENABLE, request, context))

    async def AuthDisable(self, request: pb.AuthDisableRequest, context: Any) -> pb.AuthDisableResponse:
        return pb.AuthDisableResponse(header=await self._change(Op.AUTH_DISABLE, request, context))

    async def AuthStatus(self, request: pb.AuthStatusRequest, context: Any) -> pb.AuthStatusResponse:
        header = await self._read_barrier()
        table = self._server.auth.table
        return pb.AuthStatusResponse(header=header, enabled=table.enabled, authRevision=table.revision)

    async def Authenticate(self, request: pb.AuthenticateRequest, context: Any) -> pb.AuthenticateResponse:
        name = request.name
        password = request.password
        request.ClearField("password")
        await self._server.linearizable()
        token = await self._server.auth.log_in(name, password)
        header = self._server.header_message(self._server.store.current_revision)
        return pb.AuthenticateResponse(header=header, token=token)

    # Users

    async def UserAdd(self, request: pb.AuthUserAddRequest, context: Any) -> pb.AuthUserAddResponse:
        password = request.password
        request.ClearField("password")
        request.ClearField("hashedPassword")
        hashed = "" if request.options.no_password else await self._server.auth.passwords.hash(password)
        return pb.AuthUserAddResponse(header=await self._change(Op.AUTH_USER_ADD, request, context, password, hashed))

    async def UserGet(self, request: pb.AuthUserGetRequest, context: Any) -> pb.AuthUserGetResponse:
        header = await self._read_barrier()
        table = self._server.auth.table
        who = identify(self._server, context)
        if not who.user or who.user != request.name:  # only root may read other users
            check(table.refuse_root(who))
        user = table.users.get(request.name)
        if user is None:
            raise errors.USER_NOT_FOUND.fresh()
        return pb.AuthUserGetResponse(header=header, roles=user.roles)

    async def UserList(self, request: pb.AuthUserListRequest, context: Any) -> pb.AuthUserListResponse:
        header = await self._read_barrier()
        table = self._server.auth.table
        check(table.refuse_root(identify(self._server, context)))
        return pb.AuthUserListResponse(header=header, users=sorted(table.users, key=str.encode))

    async def UserDelete(self, request: pb.AuthUserDeleteRequest, context: Any) -> pb.AuthUserDeleteResponse:
        return pb.AuthUserDeleteResponse(header=await self._change(Op.AUTH_USER_DELETE, request, context))

    async def UserChangePassword(
        self, request: pb.AuthUserChangePasswordRequest, context: Any
    ) -> pb.AuthUserChangePasswordResponse:
        password = request.password
        request.ClearField("password")
        request.ClearField("hashedPassword")
        who = await self._check_current_password(request.name, password, context)
        # As in etcd, an empty password removes the old one, after which no password is accepted.
        hashed = await self._server.auth.passwords.hash(password) if password else ""
        header = await self._change(Op.AUTH_USER_CHANGE_PASSWORD, request, context, password, hashed, who)
        return pb.AuthUserChangePasswordResponse(header=header)

    async def _check_current_password(self, name: str, new_password: str, context: Any) -> Identity:
        """Require the current password unless the caller is root, so that a stolen token cannot seize an account.

        Returns the caller's identity with the auth revision of this check, so that apply notices a later change.
        """
        auth = self._server.auth
        current_password = unquote(ContextCaller(context).text(CURRENT_PASSWORD))
        if current_password:
            await self._server.linearizable()
        table = auth.table
        who = identify(self._server, context)
        error_unless_root = table.refuse_root(who)
        is_root = error_unless_root is None
        if not current_password or not table.enabled:
            check(error_unless_root)
            return who
        if who.user != name:
            check(error_unless_root)

        await auth.check_password(table, name, current_password)
        if not is_root:
            if not new_password:
                raise errors.KvError(errors.Code.INVALID_ARGUMENT, "kvstore: the new password is empty")
            await self._server.features.require_level("changing one's own password", LEVEL_TASK_INDEX, who.user)
        return who

    async def UserGrantRole(self, request: pb.AuthUserGrantRoleRequest, context: Any) -> pb.AuthUserGrantRoleResponse:
        return pb.AuthUserGrantRoleResponse(header=await self._change(Op.AUTH_USER_GRANT_ROLE, request, context))

    async def UserRevokeRole(
        self, request: pb.AuthUserRevokeRoleRequest, context: Any
    ) -> pb.AuthUserRevokeRoleResponse:
        return pb.AuthUserRevokeRoleResponse(header=await self._change(Op.AUTH_USER_REVOKE_ROLE, request, context))

    # Roles

    async def RoleAdd(self, request: pb.AuthRoleAddRequest, context: Any) -> pb.AuthRoleAddResponse:
        return pb.AuthRoleAddResponse(header=await self._change(Op.AUTH_ROLE_ADD, request, context))

    async def RoleGet(self, request: pb.AuthRoleGetRequest, context: Any) -> pb.AuthRoleGetResponse:
        header = await self._read_barrier()
        table = self._server.auth.table
        who = identify(self._server, context)
        user = table.users.get(who.user)
        if user is None or request.role not in user.roles:  # only root may read roles that it does not have
            check(table.refuse_root(who))
        role = table.roles.get(request.role)
        if role is None:
            raise errors.ROLE_NOT_FOUND.fresh()
        shown = [ROOT_PERMISSION] if request.role == ROOT else role.keyPermission
        return pb.AuthRoleGetResponse(header=header, perm=shown)

    async def RoleList(self, request: pb.AuthRoleListRequest, context: Any) -> pb.AuthRoleListResponse:
        header = await self._read_barrier()
        table = self._server.auth.table
        check(table.refuse_root(identify(self._server, context)))
        return pb.AuthRoleListResponse(header=header, roles=sorted(table.roles, key=str.encode))

    async def RoleDelete(self, request: pb.AuthRoleDeleteRequest, context: Any) -> pb.AuthRoleDeleteResponse:
        return pb.AuthRoleDeleteResponse(header=await self._change(Op.AUTH_ROLE_DELETE, request, context))

    async def RoleGrantPermission(
        self, request: pb.AuthRoleGrantPermissionRequest, context: Any
    ) -> pb.AuthRoleGrantPermissionResponse:
        header = await self._change(Op.AUTH_ROLE_GRANT_PERMISSION, request, context)
        return pb.AuthRoleGrantPermissionResponse(header=header)

    async def RoleRevokePermission(
        self, request: pb.AuthRoleRevokePermissionRequest, context: Any
    ) -> pb.AuthRoleRevokePermissionResponse:
        header = await self._change(Op.AUTH_ROLE_REVOKE_PERMISSION, request, context)
        return pb.AuthRoleRevokePermissionResponse(header=header)

"""Proposes the changes of users and roles. The log gets a bcrypt hash instead of a password.

A retried request is recognised by its *idempotency tag*, a fast digest of the request. The tag omits the password,
which could be brute-forced from it. It also omits the bcrypt hash, which differs in each attempt. So for a retry, apply
returns the first attempt's hash, and the password is checked against that.
"""

from base64 import b64decode
from typing import Any, Final, final

from google.protobuf.message import Message

from kvstore import errors
from kvstore.auth.table import AuthTable, Identity
from kvstore.common.idempotency import KEY_REUSED
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import UserAdd, UserDelete
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.replica import Replica, try_linearizable
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import identify
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.command import Op

# Maximum total size of all users and roles. Every member keeps them in memory.
TABLE_BYTES_MAX: Final = 16 << 20
PERMISSIONS_MAX: Final = 10_000  # maximum permissions per role; each change to a role rewrites all of them
_GROWING_OPS: Final = (Op.AUTH_USER_ADD, Op.AUTH_USER_GRANT_ROLE, Op.AUTH_ROLE_ADD, Op.AUTH_ROLE_GRANT_PERMISSION)


PasswordRequest = pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest


@final
class AuthChanges:
    """Both ways to propose return the header for the response, or raise KvError."""

    def __init__(self, replica: Replica, auth: Auth) -> None:
        self._replica = replica
        self._auth = auth

    async def propose(self, op: Op, request: Message, context: Any) -> pb.ResponseHeader:
        who = identify(self._auth, context)
        tag = _idempotency_tag(op, request, context, has_password=False)
        result = await self._commit(op, request, who, tag)
        await self._wait_for_leader()
        return self._replica.header_message(result.revision)

    async def propose_with_password(
        self, op: Op, request: PasswordRequest, context: Any, *, password: str | None, who: Identity | None = None
    ) -> pb.ResponseHeader:
        """Propose a request from which the password has been removed.

        password: the user's new password, or None if the user shall have none.
        who: the caller, if an earlier check has already identified it.
        """
        passwords = self._auth.passwords
        hashed = "" if password is None else await passwords.hash(password)
        who = who or identify(self._auth, context)
        tag = _idempotency_tag(op, request, context, has_password=bool(hashed))
        request.hashedPassword = hashed
        result = await self._commit(op, request, who, tag)

        first_attempt_hash = b64decode(result.body)  # empty unless this is a retry
        if first_attempt_hash:
            is_same_password = await passwords.fits(password or "", first_attempt_hash)
            if not is_same_password:
                raise KEY_REUSED.fresh()
        await self._wait_for_leader()
        return self._replica.header_message(result.revision)

    async def _commit(self, op: Op, request: Message, who: Identity, tag: bytes) -> AppliedResult:
        keys = self._replica.config.auth.cluster_keys
        if op in _GROWING_OPS:
            _check_room(self._auth.table, request, keys)
        if isinstance(request, pb.AuthUserAddRequest):
            options, hashed = UserAdd.Options(no_password=request.options.no_password), request.hashedPassword
            request = UserAdd(name=request.name, options=options, hashedPassword=hashed, cluster_keys=keys)
        elif isinstance(request, pb.AuthUserDeleteRequest):
            request = UserDelete(name=request.name, cluster_keys=keys)
        return await self._replica.propose_one(op, request.SerializeToString(), who.user, who.revision, tag=tag)

    async def _wait_for_leader(self) -> None:
        """On a follower, wait for a round trip, in which the leader learns of the commit and passes it on.

        A follower may commit before the leader does, and calls that need no quorum are authorized by each member's own
        state.
        """
        if not self._replica.leads:
            await try_linearizable(self._replica)


def _idempotency_tag(op: Op, request: Message, context: Any, *, has_password: bool) -> bytes:
    kind_of_request = bytes([op, has_password])  # setting a password must not pass for a retry of removing it
    return idempotency_tag_of(ContextCaller(context), kind_of_request, request.SerializeToString())


def _check_room(table: AuthTable, request: Message, cluster_keys: tuple[bytes, ...]) -> None:
    """Raises KvError if the request would make the users and roles too large."""
    if isinstance(request, pb.AuthRoleGrantPermissionRequest):
        role = table.roles.get(request.name)
        if role is not None and len(role.keyPermission) >= PERMISSIONS_MAX:
            raise _no_room(f"a role can have at most {PERMISSIONS_MAX} permissions; use prefixes, or another role")

    refused_names = [old for old in table.deleted.values() if not set(old.cluster_keys).isdisjoint(cluster_keys)]
    messages = (request, *table.users.values(), *table.roles.values(), *refused_names)
    if sum([message.ByteSize() for message in messages]) > TABLE_BYTES_MAX:
        hint = ", or replace the cluster key, until which deleted users count" if refused_names else ""
        raise _no_room(f"users and roles may take {TABLE_BYTES_MAX >> 20} MiB together; delete some first{hint}")


def _no_room(reason: str) -> errors.KvError:
    return errors.KvError(errors.Code.RESOURCE_EXHAUSTED, f"kvstore: {reason}")

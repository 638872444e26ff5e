"""Makes the calls of the RBAC model (rbac.py) with each caller's credentials."""

from typing import Any

import grpc.aio

from kvstore.errors import AUTH_NOT_ENABLED, AUTH_OLD_REVISION, INVALID_AUTH_TOKEN, USER_EMPTY, Code, KvError
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.store.services import rbac
from tests.kvstore.store.services.rbac import AUTH, REFUSALS, Caller, Case, Side

PASSWORD = "secret"
NOT_SERVED = (Code.UNIMPLEMENTED, "")
TTL = 300.0


class Proofs:
    """The tokens and certificates of the callers, for one server."""

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.root_token = ""
        self._known: dict[str, str] = {}  # user -> token

    async def as_root(self, stub: Any, rpc: str, request: Any) -> Any:
        try:
            return await self._ask(stub, rpc, request)
        except KvError as error:
            if error not in (INVALID_AUTH_TOKEN, AUTH_OLD_REVISION, USER_EMPTY):
                raise
        try:
            self.root_token = await self.log_in("root")
        except grpc.aio.AioRpcError as error:
            # etcd 3.5.1 checks tokens even while authentication is off.
            if _error(error) != AUTH_NOT_ENABLED:
                raise
            self.root_token = ""
        return await self._ask(stub, rpc, request)

    async def _ask(self, stub: Any, rpc: str, request: Any) -> Any:
        metadata = (("token", self.root_token),) if self.root_token else ()
        try:
            return await getattr(stub(self.channel), rpc)(request, metadata=metadata, timeout=rbac.SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _error(error) from None

    async def log_in(self, user: str) -> str:
        request = pb.AuthenticateRequest(name=user, password=PASSWORD)
        return str((await AUTH(self.channel).Authenticate(request)).token)

    async def of(self, caller: Caller) -> tuple[tuple[str, str], ...] | None:
        """Return the metadata for the caller's calls, or None if this server does not support that kind of token."""
        if caller.proof == "none":
            return ()
        if caller.proof == "bad":
            return (("token", "abcdefghijklmnop.1"),)
        if caller.proof != "good":
            return None
        if caller.user not in self._known:
            self._known[caller.user] = await self.log_in(caller.user)
        return (("token", self._known[caller.user]),)

    def forget(self) -> None:
        """Discard the cached tokens, which are invalid after authentication was off or much time has passed."""
        self._known.clear()


class Simple(Proofs):
    def __init__(self, channel: Any, server: Any) -> None:
        super().__init__(channel)
        self._server = server

    async def of(self, caller: Caller) -> tuple[tuple[str, str], ...] | None:
        if caller.proof == "expired":
            token = await self.log_in(caller.user)
            self._server.clock += TTL
            self.forget()
            return (("authorization", f"Bearer {token}"),)
        return await super().of(caller)


def _error(error: grpc.aio.AioRpcError) -> KvError:
    return KvError(Code(error.code().value[0]), error.details() or "")


async def came_to(case: Case, metadata: Any, side: Side, channel: Any) -> tuple[Code, str] | None:
    """Make the call. Return its authentication or permission error, or None if it had no such error."""
    try:
        await case.call(channel, metadata, side)
    except grpc.aio.AioRpcError as error:
        found = _error(error)
    except KvError as error:
        found = error
    else:
        return None
    assert found.code is not Code.DEADLINE_EXCEEDED, case.id
    if found.code is Code.UNIMPLEMENTED:
        return NOT_SERVED
    return (found.code, found.message) if found.message in REFUSALS or "permission denied" in found.message else None

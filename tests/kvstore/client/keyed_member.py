"""A scripted member that accepts idempotency keys."""

from typing import Any

from kvstore import errors as table
from kvstore.client import Client
from kvstore.common import levels
from kvstore.common.idempotency import IDEMPOTENCY_KEY, RETENTION_MS
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.peer_pb2 import FeaturesResponse
from kvstore.pb.rpc_pb2_grpc import (
    AuthServicer,
    ClusterServicer,
    add_AuthServicer_to_server,
    add_ClusterServicer_to_server,
)
from kvstore.rpc.client.grpc_types import STATUS
from tests.kvstore.client.fake import FakeMember, Script, answer, refuse

LOG_TIME_MS = 0x10_0000_0000


def fail(error: KvError) -> Script:
    return refuse(STATUS[error.code], error.message)


LEADER_CHANGED = fail(table.LEADER_CHANGED)


class Member(FakeMember, AuthServicer, ClusterServicer):
    """A fake member that uses the next script for each request, and repeats its last script."""

    def __init__(self, *scripts: Script, level: int = levels.FLOOR, cluster_id: int = 1) -> None:
        super().__init__(self._next)
        self._scripts = list(scripts or [answer])
        self.features = FeaturesResponse(level=level, log_time_ms=LOG_TIME_MS, retention_ms=RETENTION_MS * (level >= 3))
        self.features.header.cluster_id = cluster_id
        self.queries = 0
        self.open_calls = 0
        self.keys: list[str | None] = []
        self.tokens: list[str | None] = []
        self.logins: list[Script] = []  # scripts for the next logins, which otherwise succeed
        add_AuthServicer_to_server(self, self.server)
        add_ClusterServicer_to_server(self, self.server)

    async def _next(self, member: FakeMember, request: Any, context: Any) -> Any:
        metadata = dict(context.invocation_metadata())
        self.keys.append(metadata.get(IDEMPOTENCY_KEY))
        self.tokens.append(metadata.get("token"))
        script = self._scripts.pop(0) if len(self._scripts) > 1 else self._scripts[0]
        self.open_calls += 1
        try:
            return await script(member, request, context)
        finally:
            self.open_calls -= 1

    async def Features(self, request: Any, context: Any) -> FeaturesResponse:
        self.queries += 1
        return self.features

    async def Authenticate(self, request: Any, context: Any) -> Any:
        if self.logins:
            await self.logins.pop(0)(self, request, context)
        return rpc_pb2.AuthenticateResponse(token=f"token{len(self.tokens)}")

    MemberAdd = FakeMember._unary


def connect(*members: FakeMember, **options: Any) -> Client:
    return Client([member.url for member in members], **{"timeout": 30, "dial_timeout": 30} | options)

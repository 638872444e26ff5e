"""Calls a member's unary methods by name."""

from typing import Any

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.pb import history_pb2, keys_pb2, peer_pb2, quota_pb2, tasks_pb2, v3lock_pb2
from kvstore.pb import rpc_pb2 as pb


class Caller:
    """Calls any unary method, such as "KV/Put", and strips the member-specific header fields from the response."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self.token = ""

    async def __call__(self, method: str, request: Any, key: str = "") -> Any:
        service, _, name = method.partition("/")
        [found] = [
            one.methods_by_name[name]
            for file in (pb, history_pb2, keys_pb2, peer_pb2, quota_pb2, tasks_pb2, v3lock_pb2)
            if (one := file.DESCRIPTOR.services_by_name.get(service))
        ]
        metadata = [(name, text) for name, text in ((IDEMPOTENCY_KEY, key), ("token", self.token)) if text]
        call = self._channel.unary_unary(f"/{found.containing_service.full_name}/{name}")
        response = found.output_type._concrete_class.FromString(
            await call(request.SerializeToString(), metadata=metadata)
        )
        response.header.CopyFrom(pb.ResponseHeader(revision=response.header.revision))
        return response

    async def log_in(self, name: str) -> None:
        self.token = ""
        self.token = (await self("Auth/Authenticate", pb.AuthenticateRequest(name=name, password="secret"))).token

"""A fake member with scripted responses. It records its requests and can drop the connection."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from kvstore.common import levels
from kvstore.pb import peer_pb2, peer_pb2_grpc, rpc_pb2, rpc_pb2_grpc, tasks_pb2, tasks_pb2_grpc

Script = Callable[["FakeMember", Any, grpc.aio.ServicerContext[Any, Any]], Awaitable[Any]]


class FakeMember(
    rpc_pb2_grpc.KVServicer, rpc_pb2_grpc.WatchServicer, tasks_pb2_grpc.TasksServicer, peer_pb2_grpc.PeersServicer
):
    """`script` handles unary calls. `watch` is called for each watch stream with (member, requests, context)."""

    def __init__(self, script: Script | None = None, watch: Callable[..., Awaitable[None]] | None = None) -> None:
        self.arrived: list[Any] = []
        self.arrival = asyncio.Event()
        self.watch_streams = 0
        self._script = script or answer
        self._watch = watch
        self.server = grpc.aio.server()
        rpc_pb2_grpc.add_KVServicer_to_server(self, self.server)
        rpc_pb2_grpc.add_WatchServicer_to_server(self, self.server)
        tasks_pb2_grpc.add_TasksServicer_to_server(self, self.server)
        peer_pb2_grpc.add_PeersServicer_to_server(self, self.server)
        self.url = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    async def __aenter__(self) -> FakeMember:
        await self.server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.server.stop(None)

    async def _unary(self, request: Any, context: Any) -> Any:
        self.arrived.append(request)
        self.arrival.set()
        return await self._script(self, request, context)

    Range = Put = DeleteRange = Txn = Compact = Submit = Complete = CompleteMany = _unary  # type: ignore[assignment]

    async def Features(self, request: Any, context: Any) -> peer_pb2.FeaturesResponse:
        """Report no support for idempotency keys, so that writes are retried as they are with etcd."""
        return peer_pb2.FeaturesResponse(level=levels.FLOOR)

    async def RangeStream(self, request: Any, context: Any) -> AsyncIterator[Any]:  # type: ignore[override]
        raise NotImplementedError
        yield

    async def Watch(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        self.watch_streams += 1
        assert ("hasleader", "true") in context.invocation_metadata()
        assert self._watch is not None
        await self._watch(self, request_iterator, context)


async def answer(_: FakeMember, request: Any, __: Any) -> Any:
    kinds = {
        rpc_pb2.PutRequest: rpc_pb2.PutResponse,
        rpc_pb2.RangeRequest: rpc_pb2.RangeResponse,
        rpc_pb2.DeleteRangeRequest: rpc_pb2.DeleteRangeResponse,
        rpc_pb2.TxnRequest: rpc_pb2.TxnResponse,
        rpc_pb2.CompactionRequest: rpc_pb2.CompactionResponse,
        tasks_pb2.TaskSubmitRequest: tasks_pb2.TaskSubmitResponse,
    }
    return kinds[type(request)]()


async def die(member: FakeMember, _: Any, __: Any) -> Any:
    """A script that breaks the connection after the request has arrived."""
    asyncio.get_running_loop().call_soon(lambda: asyncio.ensure_future(member.server.stop(None)))
    await asyncio.Event().wait()


async def hang(_: FakeMember, __: Any, ___: Any) -> Any:
    await asyncio.Event().wait()


def refuse(code: grpc.StatusCode, text: str) -> Script:
    async def script(_: FakeMember, __: Any, context: Any) -> Any:
        await context.abort(code, text)

    return script

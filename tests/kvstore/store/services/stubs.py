"""Calls a test member's services through the generated stubs."""

import asyncio
from typing import Any

import grpc.aio
import pytest

from kvstore import errors
from kvstore.pb import history_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import ClusterStub, KVStub, MaintenanceStub, WatchStub
from tests.kvstore.store.services.member import FakeServer


class Peer:
    """A client's stubs, and the server behind them."""

    def __init__(self, server: FakeServer, channel: grpc.aio.Channel) -> None:
        self.server = server
        self.channel = channel
        self.kv: Any = KVStub(channel)
        self.maintenance: Any = MaintenanceStub(channel)
        self.cluster: Any = ClusterStub(channel)
        self.watch: Any = WatchStub(channel)
        self.history: Any = history_pb2_grpc.HistoryStub(channel)

    async def put(self, key: bytes, value: bytes = b"v", **options: Any) -> pb.PutResponse:
        return await self.kv.Put(pb.PutRequest(key=key, value=value, **options))

    async def read(self, call: Any) -> pb.WatchResponse:
        response = await asyncio.wait_for(asyncio.shield(asyncio.ensure_future(call.read())), 10)
        assert isinstance(response, pb.WatchResponse), "the stream has ended"
        return response


async def refused(call: Any) -> errors.KvError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return errors.KvError(errors.Code(caught.value.code().value[0]), caught.value.details() or "")


def header(revision: int) -> pb.ResponseHeader:
    return pb.ResponseHeader(cluster_id=0xC1, member_id=0xA1, revision=revision, raft_term=5)

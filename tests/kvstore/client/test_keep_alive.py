"""Keep-alives at members that are all too busy to respond in time."""

import asyncio

from kvstore.client import Client, keep_alive, lease_hub
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.kvstore.client.fake import FakeMember


class SlowLeases(rpc_pb2_grpc.LeaseServicer):
    async def LeaseKeepAlive(self, request_iterator, context):
        yield rpc_pb2.LeaseKeepAliveResponse()  # a heartbeat
        async for request in request_iterator:
            await asyncio.sleep(1.4 * keep_alive.RESPONSE_SECONDS_MAX)
            yield rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=600)


async def test_lease_is_renewed_if_every_response_takes_longer_than_the_first_timeout(monkeypatch):
    monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", lease_hub.POLL_SECONDS)
    member = FakeMember()
    rpc_pb2_grpc.add_LeaseServicer_to_server(SlowLeases(), member.server)
    async with member, Client(member.url, timeout=30, dial_timeout=30) as client, client.lease_keep_alive(7) as lease:
        assert lease.ttl == 600

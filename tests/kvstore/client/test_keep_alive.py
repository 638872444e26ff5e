"""Keep-alives at members that respond late, or never."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from kvstore.client import Client, keep_alive, lease_hub
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.kvstore.client.fake import FakeMember
from tests.support.clock import skip_ahead
from tests.support.waiting import until

TTL = 6000


class HeldLeases(FakeMember, rpc_pb2_grpc.LeaseServicer):
    """Responds to one renewal on a stream each time that the test releases the stream's semaphore."""

    def __init__(self):
        super().__init__()
        self.streams = []
        self.open_streams = 0
        rpc_pb2_grpc.add_LeaseServicer_to_server(self, self.server)

    async def LeaseKeepAlive(self, request_iterator, context):
        responses = asyncio.Semaphore(0)
        self.streams.append(responses)
        self.open_streams += 1
        try:
            yield rpc_pb2.LeaseKeepAliveResponse()  # a heartbeat
            async for request in request_iterator:
                await responses.acquire()
                yield rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=TTL)
        finally:
            self.open_streams -= 1


@asynccontextmanager
async def hedged_renewal(monkeypatch, seconds_between=0):
    """Yield a keep-alive whose first renewal is pending at two members, and those members."""
    monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", TTL)
    async with HeldLeases() as first, HeldLeases() as second, Client([first.url, second.url], timeout=TTL) as client:
        lease = client.lease_keep_alive(7)
        entering = asyncio.create_task(lease.__aenter__())
        await until(lambda: first.streams)
        skip_ahead(seconds_between)
        monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", lease_hub.POLL_SECONDS)
        await until(lambda: second.streams)
        monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", TTL)
        yield lease, (first, second)
        await entering


@pytest.mark.parametrize("winner", [0, 1])
async def test_either_response_to_a_late_renewal_counts_and_the_other_stream_is_closed(winner, monkeypatch):
    async with hedged_renewal(monkeypatch) as (lease, members):
        members[winner].streams[0].release()
        await until(lambda: lease.renewals and not members[1 - winner].open_streams)
        assert members[winner].open_streams


@pytest.mark.parametrize(("winner", "is_lost"), [(0, True), (1, False)])
async def test_ttl_counts_from_the_request_that_got_the_response(winner, is_lost, monkeypatch):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(lease_hub, "time_since_boot", lambda: loop.time() * 1e9)  # `skip_ahead` moves this clock
    async with hedged_renewal(monkeypatch, seconds_between=TTL / 4) as (lease, members):
        members[winner].streams[0].release()
        await until(lambda: lease.renewals and len(lease._hub._open_streams) == 1)
        (stream,) = lease._hub._open_streams
        skip_ahead(0.8 * TTL)
        await until(lambda: stream.sent_at or lease.is_lost)
        assert lease.is_lost is is_lost


async def test_streams_without_a_response_are_limited(monkeypatch):
    monkeypatch.setattr(lease_hub, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", 0.01)
    async with HeldLeases() as member, Client(member.url, timeout=TTL) as client:
        entering = asyncio.create_task(client.lease_keep_alive(7).__aenter__())
        await until(lambda: len(member.streams) > 2 * lease_hub.STREAMS_MAX)
        monkeypatch.setattr(keep_alive, "RESPONSE_SECONDS_MAX", TTL)
        await until(lambda: member.open_streams == lease_hub.STREAMS_MAX)
        member.streams[-1].release()
        assert (await entering).ttl == TTL

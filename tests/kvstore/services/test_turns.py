"""Tests which calls of a member's services take turns, and that each of them gives its place back."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import make_channel
from kvstore.rpc.server.origin import Origin
from tests.kvstore.services.member import RunningMember
from tests.support.waiting import until

PUT = pb.PutRequest(key=b"k")
SCAN = pb.RequestOp(request_range=pb.RangeRequest(key=b"a", range_end=b"z"))
CALLS = [
    ("/etcdserverpb.KV/Put", PUT),
    ("/etcdserverpb.KV/Range", pb.RangeRequest(key=b"k")),
    ("/etcdserverpb.KV/Txn", pb.TxnRequest(success=[SCAN])),
    ("/etcdserverpb.KV/Txn", pb.TxnRequest(success=[SCAN, pb.RequestOp(request_put=PUT)])),
    ("/etcdserverpb.Auth/UserList", pb.AuthUserListRequest()),
]


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


def is_idle(member: RunningMember) -> bool:
    return not any(lane.window.used for lane in member.server.waiting_room.lanes.values())


def call_locally(member: RunningMember, method: str, request: Any) -> asyncio.Task[bytes]:
    """Call as the JSON gateway does."""
    return asyncio.create_task(member._rpc.local.call(method, request.SerializeToString(), Origin()))


async def test_calls_over_grpc_and_local_calls_wait_in_the_same_lane(member: RunningMember) -> None:
    room = member.server.waiting_room
    channel = make_channel(member.url)
    for method, request in CALLS:
        window = room.lane(method).window
        place = window.enter(1, 2 * int(window.size), now=room.host.clocks.now() + 3600)
        remote = channel.unary_unary(method)(request.SerializeToString())
        calls = asyncio.gather(remote, call_locally(member, method, request))
        await until(lambda: len(room.lines()) == 2, method)
        await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
        place.leave()
        await calls
        await until(lambda: is_idle(member), method)
    await channel.close()


async def test_call_that_is_cancelled_at_any_moment_leaves_its_place(member: RunningMember) -> None:
    for method, request in CALLS:
        for iterations in range(1, 6):
            call = call_locally(member, method, request)
            for _ in range(iterations):
                await asyncio.sleep(0)
            call.cancel()
            await until(lambda: is_idle(member), method)

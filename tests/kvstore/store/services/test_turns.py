"""Tests which calls of a member's services take turns, and that each of them gives its place back."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import FeaturesRequest
from kvstore.pb.v3lock_pb2 import LockRequest
from kvstore.rpc.server.origin import Origin
from kvstore.rpc.server.waiting.window import Place
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel
from tests.support.waiting import until

PUT = pb.PutRequest(key=b"k")
SCAN = pb.RequestOp(request_range=pb.RangeRequest(key=b"a", range_end=b"z"))
CALLS = [
    ("/etcdserverpb.KV/Put", PUT),
    ("/etcdserverpb.KV/Range", pb.RangeRequest(key=b"k")),
    ("/etcdserverpb.KV/Txn", pb.TxnRequest(success=[SCAN])),
    ("/etcdserverpb.KV/Txn", pb.TxnRequest(success=[SCAN, pb.RequestOp(request_put=PUT)])),
    ("/etcdserverpb.Auth/UserList", pb.AuthUserListRequest()),
    ("/kvstore.v1.Peers/Features", FeaturesRequest()),  # each of a client's first writes sends one
]


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


def is_idle(member: RunningMember) -> bool:
    return not any(lane.window.used for lane in member.server.waiting_room.lanes.values())


def fill_window(member: RunningMember, method: str) -> Place:
    room = member.server.waiting_room
    window = room.lane(method).window
    return window.enter(1, 2 * int(window.size), now=room.host.clocks.now() + 3600)


def call_locally(member: RunningMember, method: str, request: Any) -> asyncio.Task[bytes]:
    """Call as the JSON gateway does."""
    return asyncio.create_task(member._rpc.local.call(method, request.SerializeToString(), Origin()))


async def test_calls_over_grpc_and_local_calls_wait_in_the_same_lane(member: RunningMember) -> None:
    room = member.server.waiting_room
    channel = make_channel(member.url)
    for method, request in CALLS:
        place = fill_window(member, method)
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


async def test_client_retries_a_write_that_got_no_turn_during_an_election(member: RunningMember) -> None:
    room = member.server.waiting_room
    room.host = replace(room.host, request_timeout=0, is_cut_off=lambda: True)
    place = fill_window(member, "/etcdserverpb.KV/Put")
    async with Client(member.url, timeout=60) as client:
        put = asyncio.ensure_future(client.put("k"))
        await until(lambda: room.refused, "the refusal")
        place.leave()
        await put


async def test_stale_reads_do_not_wait_behind_calls_that_need_the_leader(member: RunningMember) -> None:
    member.server.reads = SimpleNamespace(staleness=lambda _: 0)
    get = pb.RangeRequest(key=b"k", serializable=True)
    for method, request, metadata in [
        ("/etcdserverpb.KV/Range", get, {}),
        ("/etcdserverpb.KV/Range", pb.RangeRequest(key=b"k"), {"max-staleness-ms": "1000"}),
        ("/etcdserverpb.KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_range=get)]), {}),
    ]:
        fill_window(member, method)
        await member.local.call(method, request.SerializeToString(), Origin(metadata, timeout=10))


async def test_cancelled_lock_withdraws_its_key_although_the_room_is_full(member: RunningMember) -> None:
    room = member.server.waiting_room
    store = member.server.store
    await call_locally(member, "/v3lockpb.Lock/Lock", LockRequest(name=b"a"))
    second = call_locally(member, "/v3lockpb.Lock/Lock", LockRequest(name=b"a"))
    await until(lambda: member.server.watched, "the wait for the lock")
    joined_at = store.current_revision

    place = fill_window(member, "/etcdserverpb.KV/Txn")
    room.host = replace(room.host, bytes_max=0)
    second.cancel()
    await until(lambda: room.refused, "the refusal")
    place.leave()
    await until(lambda: store.current_revision > joined_at, "the withdrawal")

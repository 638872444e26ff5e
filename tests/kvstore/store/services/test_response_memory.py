"""Every kind of response counts against the memory budget, and clients that do not read cannot starve others."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.common.memory_budget import STALE_SECONDS, Reservation, ResponseBudget
from kvstore.errors import KvError
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import LeaseStub, WatchStub
from kvstore.rpc import IMPLEMENTATIONS, ServerOptions, make_server
from kvstore.rpc.server.local import Origin
from kvstore.store.services.reads import long_reads
from tests.kvstore.rpc import raw
from tests.kvstore.store.services import member as fake
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.channels import make_channel
from tests.support.waiting import until

LIMIT = 16 << 20
VALUE = b"x" * 1_000_000
ONE = pb.RangeRequest(key=b"k0")
THREE = pb.RangeRequest(key=b"k0", range_end=b"k3")
ALL = pb.RangeRequest(key=b"k", range_end=b"l")
both_implementations = pytest.mark.parametrize("implementation", IMPLEMENTATIONS)


class Member:
    """A member with ten values of 1 MB. Only the test advances the clock of its memory budget."""

    def __init__(self, running: fake.RunningMember, budget: ResponseBudget, channel: Any) -> None:
        self.running = running
        self.budget = budget
        self.peer = Peer(running.server, channel)
        self.sockets: list[raw.Socket] = []
        budget.clock = lambda: 0.0

    def let_backlogs_go_stale(self) -> None:
        self.budget.clock = lambda: STALE_SECONDS

    async def disconnect(self) -> None:
        while self.sockets:
            await self.sockets.pop().__aexit__(None, None, None)

    async def stall(self, method: str, request: Message, count: int, flags: int = raw.END_STREAM) -> None:
        """Open a connection that sends requests and never reads."""
        socket = await raw.Socket.open(int(self.running.url.rpartition(":")[2]))
        self.sockets.append(socket)
        head = [
            (name, f"/etcdserverpb.{method}".encode() if name == b":path" else value) for name, value in raw.REQUEST
        ]
        for stream in range(1, 2 * count, 2):
            socket.send(raw.headers(stream, head), raw.data(stream, raw.message(request.SerializeToString()), flags))


@pytest.fixture
def implementation() -> str:
    return "native"


@pytest.fixture
async def member(tmp_path: Path, implementation: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Member]:
    running = fake.RunningMember(tmp_path / "state", implementation)
    budget = running.server.store.responses
    budget.limit = LIMIT
    monkeypatch.setattr(fake, "make_server", partial(make_server, ServerOptions(responses=budget)))
    monkeypatch.setattr(long_reads, "MEMORY_WAIT_SECONDS", 600)
    async with running, make_channel(running.url) as channel:
        made = Member(running, budget, channel)
        for number in range(10):
            await made.peer.put(b"k%d" % number, VALUE)
        yield made
        await made.disconnect()
    await until(lambda: budget.used == 0)


@both_implementations
async def test_read_larger_than_the_memory_budget_is_refused(member: Member) -> None:
    txn = pb.TxnRequest(success=[pb.RequestOp(request_range=ONE)] * 128)
    for call in (member.peer.kv.Range(ALL), member.peer.kv.Txn(txn)):
        assert "--max-response-memory-bytes: request fewer keys" in (await refused(call)).message


async def test_values_that_are_not_returned_need_no_memory(member: Member) -> None:
    last = pb.RangeRequest(key=b"k", range_end=b"l", limit=1, sort_order=pb.RangeRequest.DESCEND)
    assert [one.key for one in (await member.peer.kv.Range(last)).kvs] == [b"k9"]
    keys = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True, sort_order=pb.RangeRequest.DESCEND)
    assert len((await member.peer.kv.Range(keys)).kvs) == 10


async def test_a_large_read_waits_for_memory_while_small_requests_go_on(member: Member) -> None:
    others = Reservation(member.budget)
    others.add(LIMIT)
    waiting = asyncio.ensure_future(member.peer.kv.Range(ONE))
    await until(lambda: member.budget.refused)
    await member.peer.put(b"small", b"v")
    assert (await member.peer.kv.Range(pb.RangeRequest(key=b"s", range_end=b"t"))).count == 1
    assert not waiting.done()
    others.release()
    assert (await waiting).kvs[0].value == VALUE


async def test_wait_for_response_memory_times_out(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_reads, "MEMORY_WAIT_SECONDS", 0)
    others = Reservation(member.budget)
    others.add(LIMIT)
    assert await refused(member.peer.kv.Range(THREE)) == errors.RESPONSE_MEMORY_FULL
    others.release()


@pytest.mark.slow
@both_implementations
async def test_one_client_that_does_not_read_leaves_room_for_the_others(member: Member) -> None:
    await member.stall("KV/Range", ONE, 100)
    await until(lambda: member.budget.refused >= 91)
    assert LIMIT // 2 < member.budget.used <= LIMIT // 2 + 2 * len(VALUE) + 1000
    assert len((await member.peer.kv.Range(THREE)).kvs) == 3
    assert not member.budget.dropped


async def test_several_clients_that_do_not_read_lose_their_oldest_responses(member: Member) -> None:
    for _ in range(4):
        await member.stall("KV/Range", ONE, 4)
    await until(lambda: member.budget.used > 16 * len(VALUE))
    member.let_backlogs_go_stale()
    assert len((await member.peer.kv.Range(THREE)).kvs) == 3
    assert 0 < member.budget.dropped < 16


@pytest.mark.parametrize("method", ["Read", "StateAt"])
async def test_history_streams_count_against_the_memory_budget(member: Member, method: str) -> None:
    async def request() -> AsyncIterator[bytes]:
        yield ALL.SerializeToString()  # history requests use the same field numbers for their keys

    async def stall(stream: Any) -> None:
        while len(await anext(stream)) < len(VALUE):
            pass

    streams = [member.running.local.stream(f"/kvstore.v1.History/{method}", request(), Origin()) for _ in range(4)]
    await stall(streams[0])
    assert member.budget.used > 4 * len(VALUE)
    ended = [await asyncio.gather(stall(stream), return_exceptions=True) for stream in streams[1:]]
    assert ended[-1] == [errors.RESPONSE_MEMORY_FULL]
    for stream in streams:
        await stream.aclose()


async def test_a_sorted_stream_that_is_not_read_is_dropped(member: Member) -> None:
    by_revision = pb.RangeRequest(key=b"k0", range_end=b"k7", sort_target=pb.RangeRequest.MOD)
    await member.stall("KV/RangeStream", by_revision, 1)
    await until(lambda: len(member.budget.backlogs) == 2)
    member.let_backlogs_go_stale()
    assert len((await member.peer.kv.Range(THREE)).kvs) == 3
    assert member.budget.dropped


@both_implementations
async def test_stalled_watchers_stay_within_the_budget_and_no_event_is_lost(member: Member) -> None:
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k0", watch_id=1))
    hub = member.running.server.hub
    await member.stall("Watch/Watch", create, 100, flags=0)
    await until(lambda: hub.watcher_count == 100)
    watch = WatchStub(member.peer.channel).Watch()
    await watch.write(create)
    assert (await watch.read()).created
    for _ in range(3):
        await member.peer.put(b"k0", VALUE)
    await until(lambda: hub.starved)
    assert member.budget.used <= LIMIT
    assert not member.budget.dropped
    await member.disconnect()
    revisions: list[int] = []
    while len(revisions) < 3:
        revisions += [event.kv.mod_revision for event in (await watch.read()).events]
    assert revisions == [12, 13, 14]
    watch.cancel()


async def test_watch_is_canceled_if_one_revision_exceeds_the_memory_budget(member: Member) -> None:
    await member.peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    watch = WatchStub(member.peer.channel).Watch()
    create = pb.WatchCreateRequest(key=b"k", range_end=b"l", prev_kv=True, start_revision=12)
    await watch.write(pb.WatchRequest(create_request=create))
    assert (await watch.read()).created
    assert "--max-response-memory-bytes" in (await watch.read()).cancel_reason
    watch.cancel()


async def test_listed_keys_of_a_lease_count_against_the_memory_budget(member: Member) -> None:
    leases = LeaseStub(member.peer.channel)
    await leases.LeaseGrant(pb.LeaseGrantRequest(ID=1, TTL=600))
    for number in range(10):
        await member.peer.kv.Put(pb.PutRequest(key=b"%d" % number + VALUE, lease=1))
    error = await refused(leases.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=1, keys=True)))
    assert "--max-response-memory-bytes" in error.message


async def test_a_local_stream_that_is_not_read_is_dropped(member: Member) -> None:
    async def requests() -> AsyncIterator[bytes]:
        yield pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k0")).SerializeToString()

    responses = member.running.local.stream("/etcdserverpb.Watch/Watch", requests(), Origin())
    await anext(responses)
    await member.peer.put(b"k0", VALUE)
    member.let_backlogs_go_stale()
    assert member.budget.has_room(LIMIT)
    with pytest.raises(KvError, match="reads too slowly"):
        await anext(responses)


async def post_range(member: Member, request: dict[str, str], send: Any) -> None:
    messages: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    messages.put_nowait({"type": "http.request", "body": json.dumps(request).encode()})
    scope = {"type": "http", "path": "/v3/kv/range", "method": "POST", "headers": []}
    await Gateway(member.running.local, 1 << 20)(scope, messages.get, send)


async def test_json_copies_in_the_gateway_count_against_the_memory_budget(member: Member) -> None:
    sent: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    await post_range(member, {"key": "azA=", "range_end": "azM="}, sent.put)  # these three values would fit over gRPC
    assert sent.get_nowait()["status"] == 429


async def test_gateway_drops_a_response_that_is_not_read(member: Member) -> None:
    sent: asyncio.Queue[dict[str, Any]] = asyncio.Queue(maxsize=2)
    serving = asyncio.create_task(post_range(member, {"key": "azA="}, sent.put))
    await until(lambda: member.budget.backlogs)
    assert member.budget.used > len(VALUE)
    member.let_backlogs_go_stale()
    assert member.budget.has_room(LIMIT)
    await serving

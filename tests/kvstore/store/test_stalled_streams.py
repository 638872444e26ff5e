"""Clients that stop reading their streams do not block erasure, maintenance or other clients."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest

from kvstore.client import Client
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.operations.erasure import leftovers, local_erasure
from kvstore.operations.services import downloads
from kvstore.pb import history_pb2, peer_pb2, tasks_pb2, v3election_pb2, v3lock_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc.server.local import Origin
from kvstore.store.access import open_streams
from tests.kvstore.operations.erasing_support import SECRET, finished
from tests.kvstore.store.live import Live, LiveMember
from tests.support.channels import make_channel
from tests.support.descriptors import open_files
from tests.support.waiting import until

APP: dict[str, Any] = {"key": b"app/", "range_end": b"app0"}
LEASE = 7
DIFF = "/kvstore.v1.History/Diff"
DOWNLOADS = ("/etcdserverpb.Maintenance/Snapshot", "/kvstore.v1.Peers/Backup")
# For each stream: the method, a request, and the number of responses to read so that the stream is mid-way.
STREAMS = [
    ("/etcdserverpb.KV/RangeStream", pb.RangeRequest(**APP), 1),
    ("/etcdserverpb.KV/RangeStream", pb.RangeRequest(**APP, sort_target=pb.RangeRequest.VALUE), 1),
    ("/etcdserverpb.Watch/Watch", pb.WatchRequest(create_request=pb.WatchCreateRequest(**APP, start_revision=1)), 2),
    ("/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=LEASE), 1),
    ("/v3electionpb.Election/Observe", v3election_pb2.LeaderRequest(name=b"app"), 1),
    ("/kvstore.v1.History/Read", history_pb2.ReadHistoryRequest(**APP), 1),
    ("/kvstore.v1.History/Read", history_pb2.ReadHistoryRequest(**APP, backwards=True), 1),
    ("/kvstore.v1.History/StateAt", history_pb2.StateAtRequest(**APP), 2),
    (DIFF, history_pb2.DiffRequest(**APP, from_revision=1), 2),
    (DIFF, history_pb2.DiffRequest(**APP, from_revision=2), 2),
    ("/kvstore.v1.History/Follow", history_pb2.FollowRequest(**APP), 1),
    ("/kvstore.v1.Tasks/Work", tasks_pb2.TaskWorkRequest(worker=LEASE, capacity=1), 1),
    ("/grpc.health.v1.Health/Watch", HealthCheckRequest(), 1),
    (DOWNLOADS[0], pb.SnapshotRequest(), 1),
    (DOWNLOADS[1], peer_pb2.BackupRequest(), 1),
]


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LiveMember]:
    """A member whose table files contain a secret, and more keys than fit into one response."""
    monkeypatch.setattr(leftovers, "CATCH_UP_SECONDS", 0.2)
    monkeypatch.setattr(local_erasure, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(downloads, "CHECK_SECONDS", 0.02)
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        await client.put("secret", SECRET)
        await client.delete("secret")
        await asyncio.gather(*[client.put(f"app/{number}", os.urandom(100_000)) for number in range(40)])
        await live.running[0].stub_lease.LeaseGrant(pb.LeaseGrantRequest(ID=LEASE, TTL=600))
        await live.running[0].server.store.flush()
        yield live.running[0]


async def only(request: Any) -> AsyncIterator[bytes]:
    yield request.SerializeToString()
    await asyncio.Event().wait()


async def stall(
    stack: AsyncExitStack, member: LiveMember, method: str, request: Any, count: int, peer: str = ""
) -> Any:
    """Open a stream as the JSON gateway and its WebSockets do, and stop reading after `count` responses."""
    responses = member._rpc.local.stream(method, only(request), Origin(peer=peer))
    await stack.enter_async_context(aclosing(responses))
    for _ in range(count):
        await anext(responses)
    return responses


async def stall_over_grpc(stack: AsyncExitStack, member: LiveMember, method: str, request: Any, count: int) -> None:
    channel = await stack.enter_async_context(make_channel(member.url, implementation="native"))
    is_bidirectional = method.endswith(("Watch", "KeepAlive", "Work"))
    call = (
        channel.stream_stream(method)(only(request))
        if is_bidirectional
        else channel.unary_stream(method)(request.SerializeToString())
    )
    stack.callback(call.cancel)
    for _ in range(count):
        assert isinstance(await call.read(), bytes)


def deleted_files(folder: Path) -> list[str]:
    """Return the files under `folder` that are deleted but still open in this process."""
    return [path for path in open_files(folder) if path.endswith("(deleted)")]


@pytest.mark.slow
@pytest.mark.parametrize("open_", [stall, stall_over_grpc])
async def test_erasure_and_maintenance_finish_despite_stalled_streams(
    member: LiveMember, monkeypatch: pytest.MonkeyPatch, open_: Any
) -> None:
    monkeypatch.setattr(downloads, "ERASURE_STALL_SECONDS", 0.1)
    streaming = {method.path for method in member._rpc.counts._all if method.kind != "unary"}
    assert streaming == {method for method, _, _ in STREAMS}, "every streaming method needs a line in STREAMS"
    server = member.server
    async with AsyncExitStack() as stack, Client(member.url) as client:
        lock = v3lock_pb2.LockRequest(name=b"app", lease=LEASE).SerializeToString()
        waiter = asyncio.create_task(member._rpc.local.call("/v3lockpb.Lock/Lock", lock, Origin()))
        stack.callback(waiter.cancel)
        for stream in STREAMS:
            await open_(stack, member, *stream)

        revision = (await client.put("last", "write")).header.revision
        await client.set_history_retention(size=0)
        await member.kv.Compact(pb.CompactionRequest(revision=revision, physical=True))
        await until(lambda: server.replica.compactor.done_revision >= revision, "pruning")
        await member.maintenance.Defragment(pb.DefragmentRequest())
        await client.erase_history("secret")
        await until(lambda: server.eraser.finished, lambda: server.eraser.local._activity)
        await finished([member])
        assert deleted_files(member.config.data_dir) == []
        assert not waiter.done()


@pytest.mark.parametrize("method", DOWNLOADS)
async def test_stalled_download_is_aborted_sooner_if_an_erasure_is_waiting(
    member: LiveMember, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    server = member.server
    async with AsyncExitStack() as stack, Client(member.url) as client:
        paused = await stall(stack, member, method, pb.SnapshotRequest(), 1)
        await client.erase_history("secret")
        await until(lambda: server.eraser.local._activity.startswith("waiting for a snapshot"), "the erasure to wait")
        await anext(paused)
        monkeypatch.setattr(downloads, "ERASURE_STALL_SECONDS", 0)
        await finished([member])
        with pytest.raises(KvError, match=r"abandoned.*an erasure was waiting"):
            await anext(paused)

        paused = await stall(stack, member, method, pb.SnapshotRequest(), 1)
        monkeypatch.setattr(downloads, "STALL_SECONDS", 0.1)
        await until(lambda: not server.snapshot_files.open and not server.backups._running, "the end of the download")
        with pytest.raises(KvError, match=r"nothing was read for 0 s$"):
            await anext(paused)


async def test_events_queued_for_a_stalled_follow_stream_count_towards_the_memory_budget(member: LiveMember) -> None:
    budget = member.server.store.responses
    values = [bytes([number]) * 100_000 for number in range(5)]
    request = history_pb2.FollowRequest(key=b"new", from_revision=member.server.store.current_revision + 1)
    async with AsyncExitStack() as stack, Client(member.url) as client:
        follower = await stall(stack, member, "/kvstore.v1.History/Follow", request, 1)
        reading = asyncio.ensure_future(anext(follower))
        await until(lambda: member.server.replica.hub.watcher_count)
        for value in values:
            await client.put("new", value)
        assert budget.used > 300_000
        budget.make_room(budget.limit)
        assert budget.used < 100_000

        changes = list(history_pb2.FollowResponse.FromString(await reading).changes)
        while len(changes) < len(values):
            changes += history_pb2.FollowResponse.FromString(await anext(follower)).changes
        assert [change.event.kv.value for change in changes] == values


async def test_one_client_cannot_take_all_stream_slots(member: LiveMember, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(open_streams.SLOTS_BY_METHOD, DIFF, open_streams.SlotLimits(2, 3))
    monkeypatch.setattr(open_streams, "SLOTS", open_streams.SlotLimits(2, 3))
    async with AsyncExitStack() as stack, Client(member.url) as client:
        for method, request in {one[0]: one[1] for one in STREAMS if "History" in one[0] or "KV" in one[0]}.items():
            first = await stall(stack, member, method, request, 1, "greedy")
            for peer, is_admitted in (("greedy", True), ("greedy", False), ("other", True), ("third", False)):
                try:
                    await stall(stack, member, method, request, 1, peer)
                except KvError as error:
                    assert (error, is_admitted) == (TOO_MANY_REQUESTS, False)  # noqa: PT017
                else:
                    assert is_admitted
            await first.aclose()
            await stall(stack, member, method, request, 1, "third")
        assert await client.history_digest(member.url, 2, 3)
        assert (await client.erase_history("secret")).values == 1

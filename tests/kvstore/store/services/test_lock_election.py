"""Tests what can go wrong while a client waits for a lock or an election, over a real socket.

The normal cases are compared with a real etcd in tests/compat/conformance/test_lock_election.py.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvstore import errors
from kvstore.errors import Code, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import KVStub, LeaseStub
from kvstore.pb.v3election_pb2 import CampaignRequest, LeaderRequest
from kvstore.pb.v3election_pb2_grpc import ElectionStub
from kvstore.pb.v3lock_pb2 import LockRequest, UnlockRequest
from kvstore.pb.v3lock_pb2_grpc import LockStub
from kvstore.rpc.server.local import LocalStream, Origin
from kvstore.store.services import lock_queue
from kvstore.store.services.election import NOT_LEADER
from kvstore.store.services.lock_queue import Queue, Waiters
from kvstore.store.services.loopback import InnerClient, origin_of
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import FakeServer, RunningMember
from tests.kvstore.store.services.stubs import refused
from tests.support.channels import make_channel
from tests.support.clock import skip_ahead
from tests.support.waiting import until


class Peer:
    def __init__(self, server: FakeServer, channel: grpc.aio.Channel) -> None:
        self.server = server
        self.kv: Any = KVStub(channel)
        self.lease: Any = LeaseStub(channel)
        self._lock: Any = LockStub(channel)
        self.election: Any = ElectionStub(channel)

    async def grant(self, *leases: int) -> None:
        for lease in leases:
            await self.lease.LeaseGrant(pb.LeaseGrantRequest(ID=lease, TTL=300))

    def lock(self, lease: int, **options: Any) -> Any:
        return self._lock.Lock(LockRequest(name=b"a", lease=lease), **options)

    async def unlock(self, lease: int) -> None:
        await self._lock.Unlock(UnlockRequest(key=b"a/%x" % lease))

    def campaign(self, lease: int) -> Any:
        return self.election.Campaign(CampaignRequest(name=b"a", lease=lease, value=b"v"))

    async def keys(self) -> list[bytes]:
        found = await self.kv.Range(pb.RangeRequest(key=b"a/", range_end=b"a0"))
        return [kv.key for kv in found.kvs]

    async def until(self, *keys: bytes) -> None:
        async with asyncio.timeout(10):
            while await self.keys() != list(keys):
                await asyncio.sleep(0.01)


@pytest.fixture(params=["native", "grpcio"])
async def peer(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Peer]:
    async with (
        RunningMember(tmp_path / "state", implementation=request.param) as member,
        make_channel(member.url) as channel,
    ):
        yield Peer(member.server, channel)


class Outer:
    """The part of a ServicerContext that identifies the caller."""

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [("Token", "t"), ("hasleader", "true")]

    def peer(self) -> str:
        return "p"

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"x509_common_name": [b"ann"]}


@pytest.fixture
async def inner(tmp_path: Path) -> AsyncIterator[tuple[FakeServer, InnerClient]]:
    async with RunningMember(tmp_path / "state") as member:
        yield member.server, InnerClient(member.local, Outer())


async def put(client: InnerClient, key: bytes, value: bytes = b"") -> None:
    await client.txn(pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))]))


@pytest.mark.parametrize("way", ["cancel", "deadline"])
async def test_key_of_a_contender_is_deleted_on_cancellation_or_deadline(peer: Peer, way: str) -> None:
    await peer.grant(1, 2, 3)
    await peer.lock(1)
    second = peer.lock(2, timeout=1000)
    third = asyncio.ensure_future(peer.lock(3))
    await peer.until(b"a/1", b"a/2", b"a/3")
    if way == "cancel":
        second.cancel()
    else:
        skip_ahead(1000)
    await peer.until(b"a/1", b"a/3")
    await peer.unlock(1)
    assert (await asyncio.wait_for(third, 10)).key == b"a/3"


async def test_key_is_deleted_if_the_contender_cancels_while_it_is_being_created(
    inner: tuple[FakeServer, InnerClient],
) -> None:
    """In etcd, the key stays until its lease expires."""
    server, client = inner
    lease = await lock_queue.new_lease(client)
    tidied = Waiters()
    queue = Queue(tidied, client, b"a")
    joining = asyncio.create_task(queue.join(lease, b""))
    while len(server.proposed) < 2:
        await asyncio.sleep(0)
    assert not joining.done()
    joining.cancel()
    await asyncio.wait([joining])
    await tidied.stop()
    assert server.store.current_revision == 3, "made, and deleted"
    assert not (await queue.first()).kvs


async def test_key_is_deleted_if_the_contender_cancels_during_the_final_read(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading = asyncio.Event()

    async def hang(contender: lock_queue.Contender) -> None:
        reading.set()
        await asyncio.Event().wait()

    await peer.grant(1, 2)
    await peer.lock(1)
    second = peer.lock(2)
    await peer.until(b"a/1", b"a/2")
    monkeypatch.setattr(lock_queue.Contender, "get", hang)
    await peer.unlock(1)
    await reading.wait()
    second.cancel()
    await peer.until()


async def test_cancelled_call_keeps_a_lock_that_an_earlier_call_acquired(inner: tuple[FakeServer, InnerClient]) -> None:
    server, client = inner
    lease = await lock_queue.new_lease(client)
    tidied = Waiters()
    queue = Queue(tidied, client, b"a")
    await queue.join(lease, b"")
    joining = asyncio.create_task(queue.join(lease, b""))
    while len(server.proposed) < 3:
        await asyncio.sleep(0)
    assert not joining.done()
    joining.cancel()
    await asyncio.wait([joining])
    await tidied.stop()
    assert (await queue.first()).kvs


async def test_candidate_whose_lease_was_revoked_does_not_become_leader(peer: Peer) -> None:
    await peer.grant(1, 2)
    await peer.campaign(1)
    second = asyncio.ensure_future(peer.campaign(2))
    await peer.until(b"a/1", b"a/2")
    await peer.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=2))
    await peer.unlock(1)
    assert await refused(second) == NOT_LEADER


async def test_errors_of_inner_calls_have_the_code_unknown(peer: Peer) -> None:
    """In etcd these errors come from the Go client and have no status, so clients expect them with the code Unknown."""
    await peer.grant(1, 2)
    await peer.lock(1)
    second = asyncio.ensure_future(peer.lock(2))
    await peer.until(b"a/1", b"a/2")
    peer.server.read_error = errors.TIMEOUT
    await peer.unlock(1)
    assert await refused(second) == KvError(Code.UNKNOWN, errors.TIMEOUT.message)
    assert await refused(peer.election.Leader(LeaderRequest(name=b"a"))) == KvError(
        Code.UNKNOWN, errors.TIMEOUT.message
    )
    peer.server.read_error = None
    await peer.until()
    peer.server.write_error = errors.NO_SPACE
    assert await refused(peer.lock(1)) == KvError(Code.UNKNOWN, errors.NO_SPACE.message)


async def test_number_of_lock_contenders_is_limited_per_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_queue, "WAITER_SLOTS", (1, 2))
    async with RunningMember(tmp_path) as member:

        def lock(client: str) -> Any:
            request = LockRequest(name=b"a").SerializeToString()
            return member.local.call("/v3lockpb.Lock/Lock", request, Origin(peer=client))

        await lock("holder")
        waiting = []
        for client in ("greedy", "other"):
            waiting.append(asyncio.create_task(lock(client)))
            await until(lambda: member.server.hub.watcher_count == len(waiting))
            with pytest.raises(KvError) as caught:
                await lock(client)
            assert caught.value == KvError(Code.UNKNOWN, errors.TOO_MANY_REQUESTS.message)
        for task in waiting:
            task.cancel()


async def test_inner_calls_carry_the_metadata_of_the_caller(peer: Peer) -> None:
    await peer.grant(1)
    await peer.lock(1, metadata=(("request-id", "r1"),))
    assert peer.server.proposed[-1].request_id == "r1"


def test_inner_calls_drop_the_hasleader_metadata() -> None:
    """Losing the leader closes only the streams that a client opened, and must not abort a wait for a lock."""
    assert origin_of(Outer()) == Origin({"token": "t"}, "p", common_name="ann", is_inner=True)


async def test_observe_continues_after_a_compaction(inner: tuple[FakeServer, InnerClient]) -> None:
    """If the next events are compacted, Observe reads the current state and continues. In etcd, the stream closes."""
    server, client = inner
    queue = Queue(Waiters(), client, b"a")
    await put(client, b"a/1", b"one")
    observed = queue.observe()
    assert (await anext(observed))[1].value == b"one"
    for value in (b"two", b"three"):
        await put(client, b"a/1", value)
    await client.delete_range(pb.DeleteRangeRequest(key=b"a/1"))
    await put(client, b"a/1", b"four")
    call = pb.CompactionRequest(revision=server.store.current_revision)
    await server.propose_one(Op.COMPACTION, call.SerializeToString())
    assert (await asyncio.wait_for(anext(observed), 10))[1].value == b"four"
    await observed.aclose()
    assert not server.hub.streams


async def test_delete_between_the_read_and_the_watch_is_not_missed(inner: tuple[FakeServer, InnerClient]) -> None:
    _, client = inner
    await put(client, b"a/1")
    await client.delete_range(pb.DeleteRangeRequest(key=b"a/1"))
    await asyncio.wait_for(Queue(Waiters(), client, b"a")._wait_deleted(b"a/1", 2), 10)


async def test_slow_observer_neither_blocks_writes_nor_loses_values(inner: tuple[FakeServer, InnerClient]) -> None:
    server, client = inner
    queue = Queue(Waiters(), client, b"a")
    await put(client, b"a/1")
    observed = queue.observe()
    await anext(observed)
    reading = asyncio.ensure_future(anext(observed))  # opens the watch
    await until(lambda: server.hub.streams)
    big = bytes(1 << 20)
    for _ in range(12):
        await put(client, b"a/1", big)
    await reading
    [stream] = server.hub.streams
    assert isinstance(stream._sink, LocalStream)
    assert sum(map(len, stream._sink._queue)) < 6 << 20, "the hub's own bound"
    async with asyncio.timeout(20):
        for _ in range(11):
            assert (await anext(observed))[1].value == big
    await observed.aclose()

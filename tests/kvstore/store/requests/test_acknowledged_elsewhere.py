"""Tests calls that need no quorum, right after another member has acknowledged a write."""

import asyncio
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.keys_pb2_grpc import KeysStub
from kvstore.pb.rpc_pb2_grpc import AuthStub
from raft.messages import ReadIndex
from tests.kvstore.store.live import Live, drop_entries
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.replica.CONFIRM_SECONDS", 60.0)


async def test_snapshot_hash_and_lease_list_wait_until_a_lagging_member_has_the_write(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        behind = await live.follower()
        deliver = drop_entries(leader, behind.server.replica.member_id)
        revision = (await leader.kv.Put(pb.PutRequest(key=b"acknowledged-key"))).header.revision
        lease = await leader.stub_lease.LeaseGrant(pb.LeaseGrantRequest(TTL=600))

        async def snapshot() -> bytes:
            return b"".join([part.blob async for part in behind.maintenance.Snapshot(pb.SnapshotRequest())])

        calls = asyncio.gather(
            snapshot(),
            behind.maintenance.HashKV(pb.HashKVRequest(revision=revision)),
            behind.stub_lease.LeaseLeases(pb.LeaseLeasesRequest()),
        )
        await until(lambda: calls.done() or behind.server.replica.reads._caller_count >= 3, "the calls wait")
        deliver()
        file, hashed, listed = await calls
        assert b"acknowledged-key" in file
        assert hashed.hash_revision == revision
        assert lease.ID in [one.ID for one in listed.leases]


async def test_txn_of_comparisons_alone_sees_the_write_unless_it_has_only_serializable_reads(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        behind = await live.follower()
        await behind.kv.Put(pb.PutRequest(key=b"lock"))
        deliver = drop_entries(leader, behind.server.replica.member_id)
        deleted = await leader.kv.DeleteRange(pb.DeleteRangeRequest(key=b"lock"))
        is_held = [pb.Compare(key=b"lock", result="GREATER", version=0)]
        keys = KeysStub(behind._channel)
        calls = asyncio.gather(
            behind.kv.Txn(pb.TxnRequest(compare=is_held)),
            behind.kv.Txn(pb.TxnRequest()),
            keys.Txn(KeysTxnRequest(compare=is_held)),
        )
        stale = pb.RequestOp(request_range=pb.RangeRequest(key=b"lock", serializable=True))
        assert (await behind.kv.Txn(pb.TxnRequest(compare=is_held, success=[stale]))).succeeded
        deliver()
        compared, empty, of_keys = await calls
        assert (compared.succeeded, of_keys.succeeded, empty.header.revision) == (False, False, deleted.header.revision)


async def test_follower_acknowledges_an_auth_change_only_after_asking_the_leader(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        follower = await live.follower()
        transport = follower.server.replica.transport
        send = follower.server.replica.transport.send
        transport.send = lambda messages: send([one for one in messages if not isinstance(one, ReadIndex)])
        call = asyncio.ensure_future(AuthStub(follower._channel).RoleAdd(pb.AuthRoleAddRequest(name="r")))
        await until(
            lambda: "r" in follower.server.auth.table.roles and follower.server.replica.reads._caller_count, "it waits"
        )
        assert not call.done()
        transport.send = send
        await call

"""Tests idempotency keys on real members, including across leader changes, restarts, snapshots and restores."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import pytest

from kvstore import errors
from kvstore.common.idempotency import BAD_KEY, KEY_REUSED
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.operations.recovery.new_cluster import Meter, backup_source, restore_from
from kvstore.pb import history_pb2, keys_pb2, quota_pb2, tasks_pb2, v3lock_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.peer_pb2 import FeaturesRequest, FeaturesResponse
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from kvstore.store.state.mvcc import schema
from tests.kvstore.operations.erasing_support import files_with
from tests.kvstore.operations.gateway.json_client import post
from tests.kvstore.store.caller import Caller
from tests.kvstore.store.levels.feature_support import start
from tests.kvstore.store.live import Live, LiveMember, refused
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

PUT = pb.PutRequest(key=b"a", value=b"1", prev_kv=True)
INCREMENT = keys_pb2.IncrementRequest(key=b"counter", by=1)


def caller(member: LiveMember) -> Caller:
    return Caller(member._channel)


async def features(member: LiveMember) -> FeaturesResponse:
    call = member._channel.unary_unary("/kvstore.v1.Peers/Features")
    return FeaturesResponse.FromString(await call(FeaturesRequest().SerializeToString()))


@pytest.fixture
async def call(tmp_path: Path) -> AsyncIterator[Caller]:
    async with Live(tmp_path, 1) as live:
        yield caller(live.running[0])


@pytest.fixture(params=["native", "grpcio"])
async def member(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state", request.param) as running:
        yield running


async def test_idempotency_keys_work_on_both_grpc_servers_and_over_http(member: RunningMember) -> None:
    async with grpc.aio.insecure_channel(member.url.removeprefix("http://")) as channel:
        call = Caller(channel)
        first = await call("KV/Put", PUT, "k")
        assert await call("KV/Put", PUT, "k") == first
        assert await refused(call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"a"), "k")) == KEY_REUSED
        assert await refused(call("KV/Put", PUT, "k" * 129)) == BAD_KEY
        role = pb.AuthRoleAddRequest(name="generated service")
        assert await call("Auth/RoleAdd", role, "k" * 128) == await call("Auth/RoleAdd", role, "k" * 128)
    handover = Http1Handover(Access(None, Gateway(member.local, 1 << 20)))
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])
    port = int(url.rpartition(":")[2])
    body = json.dumps({"key": "YQ==", "value": "MQ==", "prev_kv": True}).encode()
    status, repeat = await post(port, "/v3/kv/put", body, Idempotency_Key="k")
    assert (status, repeat["header"]["revision"], "prev_kv" in repeat) == (200, "2", False)
    assert (await post(port, "/v3/kv/put", body, Idempotency_Key="ä"))[1]["message"] == BAD_KEY.message
    listener.close()
    await handover.stop(0)
    assert member.server.store.current_revision == 2


async def test_every_kind_of_write_returns_its_first_response_when_repeated(call: Caller) -> None:
    schedule = tasks_pb2.TaskSchedule(name="daily", cron="0 3 * * *", task=tasks_pb2.Task(name="clean"))
    writes = [
        ("Keys/Increment", INCREMENT),
        ("Keys/Put", keys_pb2.KeysPutRequest(key=b"counter", value=b"5", ttl_ms=60_000, prev_kv=True)),
        ("KV/DeleteRange", pb.DeleteRangeRequest(key=b"counter", prev_kv=True)),
        ("KV/Compact", pb.CompactionRequest(revision=3, physical=True)),
        ("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=1)),
        ("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=7, TTL=60)),
        ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=7)),
        ("Auth/UserAdd", pb.AuthUserAddRequest(name="ann", options={"no_password": True})),
        ("Auth/UserDelete", pb.AuthUserDeleteRequest(name="ann")),
        ("Tasks/Submit", tasks_pb2.TaskSubmitRequest(tasks=[tasks_pb2.Task(name="without an id")])),
        ("Tasks/SetSchedule", tasks_pb2.TaskSetScheduleRequest(schedule=schedule)),
        ("Tasks/DeleteSchedule", tasks_pb2.TaskDeleteScheduleRequest(name="daily")),
        ("Quotas/Set", quota_pb2.SetQuotaRequest(prefix={"prefix": b"a/", "max_keys": 1})),
        ("Quotas/Remove", quota_pb2.RemoveQuotaRequest(prefix=b"a/")),
    ]
    first = [await call(method, request, f"k{at}") for at, (method, request) in enumerate(writes)]
    assert [await call(method, request, f"k{at}") for at, (method, request) in enumerate(writes)] == first
    assert len((await call("Tasks/List", tasks_pb2.TaskListRequest())).tasks) == 1
    assert await refused(call("KV/Put", pb.PutRequest(key=b"counter"), "k0")) == KEY_REUSED


async def test_lock_does_not_pass_its_idempotency_key_to_its_inner_requests(call: Caller) -> None:
    lease = (await call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60))).ID
    held = await call("Lock/Lock", v3lock_pb2.LockRequest(name=b"lock", lease=lease), "k")
    await call("Lock/Unlock", v3lock_pb2.UnlockRequest(key=held.key), "k")
    assert not (await call("KV/Range", pb.RangeRequest(key=held.key))).kvs


async def test_repeated_request_is_checked_against_the_password_and_current_permissions(member: RunningMember) -> None:
    channel = grpc.aio.insecure_channel(member.url.removeprefix("http://"))
    root = Caller(channel)
    ann = Caller(channel)
    for name in ("root", "ann"):
        user = pb.AuthUserAddRequest(name=name, password="secret")
        assert await root("Auth/UserAdd", user, name) == await root("Auth/UserAdd", user, name)
        await root("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name))
        await root("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=name))
    for other in ("another", ""):
        assert (
            await refused(root("Auth/UserAdd", pb.AuthUserAddRequest(name="ann", password=other), "ann")) == KEY_REUSED
        )
    tags = {
        proposal.idempotency_tag for proposal in member.server.proposed if proposal.idempotency_tag.endswith(b"ann")
    }
    assert len(tags) == 1, "an idempotency tag depends on the password"
    permission = Permission(permType=Permission.READWRITE, key=b"a")
    await root("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="ann", perm=permission))
    await root("Auth/AuthEnable", pb.AuthEnableRequest())
    await root.log_in("root")
    await ann.log_in("ann")
    await root("KV/Put", PUT, "k")
    first = await ann("KV/Put", PUT, "k")
    assert (first.prev_kv.value, await ann("KV/Put", PUT, "k")) == (b"1", first)
    await root("Auth/RoleRevokePermission", pb.AuthRoleRevokePermissionRequest(role="ann", key=b"a"))
    await ann.log_in("ann")
    assert await refused(ann("KV/Put", PUT, "k")) == errors.PERMISSION_DENIED
    await channel.close()


@pytest.mark.slow
async def test_idempotency_key_survives_leader_changes_restarts_snapshots_and_restores(tmp_path: Path) -> None:
    async def check(member: LiveMember) -> None:
        assert [
            await caller(member)("KV/Put", PUT, "put"),
            await caller(member)("Keys/Increment", INCREMENT, "add"),
        ] == first
        store = member.server.store
        assert store.current_revision == max(4, store.compact_revision)  # a restored cluster has jumped

    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        follower = await live.follower()
        await leader.kv.Put(PUT)
        first = [
            await caller(follower)("KV/Put", PUT, "put"),
            await caller(follower)("Keys/Increment", INCREMENT, "add"),
        ]
        await leader.stop()
        await check(await live.leader(healthy=False))
        await leader.start()
        await leader.server.replica.published.wait()
        await check(leader)
        (tmp_path / "backup").write_bytes(b"".join([part async for part, _ in leader.server.backups.stream()]))

    restored = Live(tmp_path / "restored", 1)
    [founder] = restored.create()
    await asyncio.to_thread(restore_from, founder.config, backup_source(str(tmp_path / "backup"), [], Meter()))
    try:
        await start(founder)
        await check(founder)
        added = await restored.add("m2")  # the log starts after the backup's state, so the new member gets a snapshot
        await check(added)
    finally:
        await restored.__aexit__()


async def test_stored_responses_cannot_exhaust_the_quota_and_a_full_store_still_serves_repeats(tmp_path: Path) -> None:
    quota = 4 << 20
    async with Live(tmp_path, 1, quota_backend_bytes=quota, auto_compaction_at_quota=False) as live:
        [member] = live.running
        call = caller(member)
        server = member.server
        await call("KV/Put", pb.PutRequest(key=b"large", value=bytes(1 << 20)))
        read = pb.TxnRequest(success=[{"request_put": PUT}, {"request_range": {"key": b"large"}}])
        first = [await call("KV/Txn", read, f"k{at}") for at in range(5)]
        assert (server.store.receipt_bytes > quota, server.alarms.active) == (True, [])
        assert server.quota.stored_bytes == server.store.live.total + quota // 16
        await call("KV/Put", pb.PutRequest(key=b"padding", value=bytes(quota // 16)))
        filling = pb.PutRequest(key=b"large", value=bytes(1_500_000))
        filled = await call("KV/Put", filling, "fills")
        assert await refused(call("KV/Put", filling, "too much")) == errors.NO_SPACE
        assert await refused(call("KV/Put", filling, "too much")) == errors.NO_SPACE
        assert [await call("KV/Put", filling, "fills"), await call("KV/Txn", read, "k0")] == [filled, first[0]]
        assert (await call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"large"), "delete")).deleted == 1


@pytest.mark.long
async def test_erasure_removes_a_value_from_stored_responses(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        call = caller(member)
        secret = b"7f3a9c1e5b2d8046"
        for size in (0, schema.LARGE_BYTES):
            await call("KV/Put", pb.PutRequest(key=b"a", value=secret + bytes(size)))
            await call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"a", prev_kv=True), f"k{size}")
        await member.server.store.flush()
        erase = history_pb2.EraseRequest(key=b"a")
        assert (await call("History/Erase", erase, "k")).erasure == (await call("History/Erase", erase, "k")).erasure
        await until(lambda: member.server.eraser.finished == 1, "the erasure")
        assert not files_with(member.config.data_dir, secret)

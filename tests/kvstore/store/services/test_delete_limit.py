"""Tests which deletes --max-delete-keys refuses, and with which message."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.errors import Code
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2 as tasks
from kvstore.pb.rpc_pb2_grpc import AuthStub
from kvstore.pb.tasks_pb2_grpc import TasksStub
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.channels import make_channel

ALL = pb.DeleteRangeRequest(key=b"k", range_end=b"l")


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    """A member with four keys, one more than a delete may remove."""
    async with RunningMember(tmp_path / "state", max_delete_keys=3) as member, make_channel(member.url) as channel:
        found = Peer(member.server, channel)
        for number in range(4):
            await found.put(b"k%d" % number, b"")
        yield found


async def test_a_delete_of_too_many_keys_is_refused(peer: Peer) -> None:
    error = await refused(peer.kv.DeleteRange(ALL))
    assert error.code == Code.FAILED_PRECONDITION
    assert "at most 3 keys (--max-delete-keys)" in error.message
    assert "kvctl del --chunk-size" in error.message
    assert (await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k0", range_end=b"k3"))).deleted == 3
    assert (await peer.kv.DeleteRange(ALL)).deleted == 1


async def test_delete_of_too_many_keys_is_refused_in_nested_transactions(peer: Peer) -> None:
    inner = pb.TxnRequest(failure=[pb.RequestOp(request_delete_range=ALL)])
    txn = pb.TxnRequest(success=[pb.RequestOp(request_txn=inner)])
    assert "--max-delete-keys" in (await refused(peer.kv.Txn(txn))).message
    task = tasks.TaskSubmitRequest(tasks=[tasks.Task(name="t", queue="q")], txn=txn)
    assert "--max-delete-keys" in (await refused(TasksStub(peer.channel).Submit(task))).message
    assert (await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k0"))).deleted == 1
    await peer.kv.Txn(txn)


async def test_delete_limit_does_not_reveal_the_key_count_to_unauthorized_callers(peer: Peer) -> None:
    auth = AuthStub(peer.channel)
    await auth.UserAdd(pb.AuthUserAddRequest(name="root", password="p"))
    await auth.RoleAdd(pb.AuthRoleAddRequest(name="root"))
    await auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user="root", role="root"))
    await auth.AuthEnable(pb.AuthEnableRequest())
    assert "--max-delete-keys" not in (await refused(peer.kv.DeleteRange(ALL))).message

"""A result is false if the call has found or done nothing. A comparison has no truth until the cluster evaluates it."""

import pytest

from kvstore.client import Client, txn
from kvstore.embedded import Member
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task


@pytest.fixture
async def client():
    with Member() as member:
        async with Client(member.address) as client:
            yield client


async def test_comparisons_cannot_be_combined_by_operators(client):
    other = txn.value("k").equals("1")
    async with client.lock("lock") as lock:
        still_held = txn.create_revision(lock.key).equals(lock.revision)
        for compare in (txn.value("k").equals("2"), txn.version("k").less(1), still_held):
            with pytest.raises(TypeError, match=r"when=\[a, b\]"):
                await client.txn([compare and other])
        assert await client.txn([still_held, Compare(key=b"k", target=Compare.VERSION, version=0)])
    with pytest.raises(TypeError, match=r"\.equals"):
        await client.txn([txn.version("k") and other])


async def test_results_for_a_key_are_false_if_it_is_missing(client):
    await client.put("token", "1")
    for exists in (True, False):
        result = await client.txn(then=[txn.ttl("token"), txn.expire("token", 600)])
        assert [*map(bool, result.responses), bool(await client.delete("token"))] == [exists] * 3


async def test_results_for_leases_and_alarms_are_false_if_there_are_none(client):
    lease = await client.lease_grant(600)
    assert await client.lease_time_to_live(lease.id)
    assert await client.leases()
    await client.lease_revoke(lease.id)
    assert not await client.lease_time_to_live(lease.id)
    assert not await client.leases()
    assert not await client.alarms()


async def test_results_for_tasks_are_false_if_nothing_has_happened(client):
    tasks = [Task(id="a", name="a", queue="q")]
    assert not await client.tasks.submit(tasks, txn=txn.txn([txn.version("missing").equals(1)]))
    assert await client.tasks.submit(tasks)
    assert [bool(await client.tasks.cancel_all(queue="q")) for _ in range(2)] == [True, False]
    assert [bool(await client.tasks.delete_all(queue="q", state="cancelled")) for _ in range(2)] == [True, False]

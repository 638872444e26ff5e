"""The library on an event loop whose tasks begin to run inside `create_task`."""

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock

import pytest

from raft import Member
from tests.raft.account import Account, balance
from tests.raft.nodes import Cluster, until
from tests.support.ports import free_ports


@pytest.fixture(autouse=True)
async def _eager_tasks():
    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    yield
    loop.set_task_factory(None)


async def test_members_bootstrap_and_restart(tmp_path):
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    for total in (3, 6):
        async with AsyncExitStack() as stack:
            members = [await stack.enter_async_context(Member(Account(), tmp_path / at, at, peers)) for at in peers]
            await asyncio.gather(*[member.execute(1, timeout=60) for member in members])
            assert await members[0].read(balance, timeout=60) == total


async def test_snapshot_that_fails_without_waiting_is_taken_again(monkeypatch):
    async with Cluster(3, election_ticks=2000, node={"catch_up_bytes": 0}) as cluster:
        leader = await cluster.leader()
        lagging_id = cluster.followers()[0].node.status().node_id
        await cluster.stop(lagging_id)
        leader.node.propose(b"missed")
        await until(lambda: leader.machine.commands == [b"missed"])
        await leader.node.compact(10**9)

        with monkeypatch.context() as trouble:
            take_snapshot = AsyncMock(side_effect=OSError("no space"))
            trouble.setattr(leader.machine, "take_snapshot", take_snapshot)
            await cluster.start(lagging_id)
            await until(lambda: take_snapshot.called)
        await until(lambda: cluster.members[lagging_id].machine.commands == [b"missed"])

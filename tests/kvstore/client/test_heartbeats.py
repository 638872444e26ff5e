"""A stream leaves a member that hangs behind a proxy, although the proxy still responds to pings."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.client.calls import resumption
from kvstore.client.calls.failover import silence
from kvstore.client.tasks.work import WorkStream
from kvstore.pb.tasks_pb2 import Task
from kvstore.rpc import IMPLEMENTATIONS
from kvstore.rpc.server import gate
from tests.kvstore.store.services.member import RunningMember
from tests.support.relay import Relay
from tests.support.waiting import until


@pytest.fixture(params=IMPLEMENTATIONS)
async def relay(request, tmp_path, monkeypatch):
    monkeypatch.setattr(gate, "HEARTBEAT_SECONDS", 0.02)
    monkeypatch.setattr(resumption, "HEARTBEAT_SECONDS", 0.02)
    async with (
        RunningMember(tmp_path / "state", implementation=request.param) as member,
        Relay(member.url.removeprefix("http://")) as relay,
    ):
        yield relay


async def hang(relay, method):
    """Once a stream has had a heartbeat, drop all its frames."""

    def streams():
        calls = [(link, id_, call) for link in relay.links for id_, call in link.calls.items()]
        return [(link, id_) for link, id_, call in calls if call.path.endswith(method) and call.responses > 2]

    await until(streams)
    for link, id_ in streams():
        del link.calls[id_]


async def test_a_watch_resumes(relay):
    async with Client(relay.at) as client, client.watch("key") as watch, asyncio.timeout(60):
        await hang(relay, "/Watch")
        await client.put("key", "new")
        assert (await anext(watch)).events[0].kv.value == b"new"


async def test_a_worker_resumes(relay):
    async def first_task(stream):
        async for response in stream:
            if response.attempts:
                return response.attempts[0].task.id

    async with Client(relay.at) as client, asyncio.timeout(60):
        stream = WorkStream(client._pool, (await client.lease_grant(600)).id, ["default"], 1)
        waiting = asyncio.create_task(first_task(stream))
        await hang(relay, "/Work")
        await client.tasks.submit([Task(id="late", name="f")])
        assert await waiting == "late"


async def test_a_member_without_heartbeats_may_stay_silent(monkeypatch):
    class Call:
        reads = 0

        async def read(self):
            self.reads += 1
            while self.reads > 1 and len(ticks) < 3 * silence.MISSED_HEARTBEATS:
                ticks.append(await asyncio.sleep(0.001))
            return Task(id="a")

        def cancel(self):
            pass

    ticks = []
    monkeypatch.setattr(resumption, "HEARTBEAT_SECONDS", 0.0001)
    async with Client("127.0.0.1:1") as client:
        messages = resumption.Resumption(client._pool).messages(Call())
        assert [(await anext(messages)).id for _ in range(2)] == ["a", "a"]
        await messages.aclose()

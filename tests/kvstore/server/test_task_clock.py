"""The leader's clock keeps up, however many timers are due."""

import asyncio

from kvstore.client import Client
from kvstore.pb.tasks_pb2 import Task
from kvstore.server import task_clock
from tests.kvstore.services.member import RunningMember


async def test_one_look_goes_on_until_nothing_is_due(tmp_path, monkeypatch):
    monkeypatch.setattr(task_clock, "TIMERS_MAX", 2)
    monkeypatch.setattr(task_clock, "LOOK_SECONDS", 3600)
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client, asyncio.timeout(30):
        await client.tasks.submit([Task(delay_ms=1000) for _ in range(7)])
        member.server.clock += 2
        task_clock.TaskClock(member.server, member.server.tasks, member.server.wall_clock)._look()
        while (queue := (await client.tasks.queues())[0]).delayed:
            pass
        assert queue.waiting == 7

"""Tests that a client following the history gets every change once while each member is killed in turn."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import CaughtUp, Client
from kvstore.client.errors import Unavailable
from tests.support.cluster import Cluster

PUTS = 15  # number of puts while each member is down


async def write(client: Client, name: str) -> None:
    for number in range(PUTS):
        try:
            await client.put(f"events/{name}/{number}", name)
        except Unavailable:  # the outcome is unknown; the history shows whether it was written
            continue


async def follow(client: Client, caught_up: asyncio.Event) -> list[Any]:
    found: list[Any] = []
    async for news in client.follow("events/", prefix=True):
        found.append(news)
        if isinstance(news, CaughtUp):
            caught_up.set()
        elif news.event.kv.key == b"events/end":
            break
    return found


@pytest.mark.timeout(300)
async def test_client_that_follows_the_history_misses_no_change_when_members_die(tmp_path: Path) -> None:
    with Cluster(3, tmp_path) as cluster:
        await asyncio.to_thread(cluster.wait_leader)
        async with Client(cluster.endpoints, timeout=60) as client:
            await write(client, "before")
            caught_up = asyncio.Event()
            following = asyncio.create_task(follow(client, caught_up))
            for member in cluster.members:
                await asyncio.to_thread(member.kill)
                await write(client, f"without-{member.name}")
                await asyncio.to_thread(member.start)
                await asyncio.to_thread(member.wait_ready)
            await asyncio.wait_for(caught_up.wait(), 60)  # otherwise the last change could precede CaughtUp
            await client.put("events/end")
            found = await asyncio.wait_for(following, 60)
            assert [type(news) for news in found].count(CaughtUp) == 1
            changes = [news for news in found if not isinstance(news, CaughtUp)]
            assert changes == [change async for change in client.history("events/", prefix=True)]
            assert len(changes) > PUTS

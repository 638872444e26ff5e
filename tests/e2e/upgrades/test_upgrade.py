"""Performs the rolling upgrade of docs/operations/upgrade.md on a cluster of an earlier build, under load."""

import asyncio
import time
from collections.abc import Callable

import pytest

from kvstore.client import Client, errors
from tests.e2e.upgrades.clusters import upgrade
from tests.support.builds import build_of
from tests.support.cluster import Cluster, Member
from tests.support.releases import previous_release
from tests.support.writer import gap

LEASE_SECONDS = 30


class Load:
    """Writes keys one at a time, and watches them."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.written: dict[bytes, bytes] = {}
        self.answered: list[float] = []
        self.unknown: list[str] = []  # errors of writes that may have been applied
        self.seen: list[tuple[bytes, int]] = []

    async def write(self) -> None:
        while True:
            number = len(self.written) + len(self.unknown)
            key = b"load/%06d" % number
            value = b"%d" % number
            try:
                await self._client.put(key, value)
            except errors.Unavailable as error:
                self.unknown.append(str(error))
            else:
                self.written[key] = value
                self.answered.append(time.monotonic())
            await asyncio.sleep(0.005)

    async def follow(self) -> None:
        async with self._client.watch("load/", prefix=True, start_revision=1) as watch:
            async for event in watch.events():
                self.seen.append((event.kv.key, event.kv.mod_revision))

    async def more(self, count: int) -> None:
        """Wait until `count` more keys have been written."""
        wanted = len(self.written) + count
        async with asyncio.timeout(60):
            while len(self.written) < wanted:
                await asyncio.sleep(0.01)


async def all_answer(member: Member) -> None:
    """Wait until the upgraded member reports all peers as reachable."""
    async with Client(member.client_url, timeout=30, dial_timeout=20) as client, asyncio.timeout(60):
        while not all(peer.answers for peer in (await client.peers()).peers):
            await asyncio.sleep(0.1)


async def upgrade_all(cluster: Cluster) -> Load:
    async with (
        Client(cluster.endpoints, timeout=30, dial_timeout=20) as client,
        client.session(LEASE_SECONDS) as session,
    ):
        await client.put("held", lease=session.lease)
        load = Load(client)
        async with asyncio.TaskGroup() as tasks:
            working = [tasks.create_task(work()) for work in (load.write, load.follow)]
            for member in cluster.members:
                await load.more(100)
                await asyncio.to_thread(upgrade, member)
                await all_answer(member)
            await load.more(100)
            working[0].cancel()
            left = (await client.get("load/", prefix=True)).kvs
            async with asyncio.timeout(60):
                while len(load.seen) < len(left):
                    await asyncio.sleep(0.01)
            working[1].cancel()
        assert not session.is_lost
        assert (await client.get("held")).count == 1
    assert load.seen == [(kv.key, kv.mod_revision) for kv in left]
    return load


@pytest.mark.timeout(600)
def test_rolling_upgrade_loses_no_write_watch_event_or_lease(make_cluster: Callable[..., Cluster]) -> None:
    try:
        build = build_of(previous_release())
    except OSError as error:
        pytest.skip(f"machine limit: {error}")
    cluster = make_cluster(3)
    for member in cluster.members:
        member.wrapper = ["env", f"--chdir={build}"]
    with cluster:
        load = asyncio.run(upgrade_all(cluster))
        print(f"{len(load.written):,} writes, {load.unknown}, the longest gap {gap(load.answered) * 1000:.0f} ms")

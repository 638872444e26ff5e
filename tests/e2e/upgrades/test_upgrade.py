"""Performs the rolling upgrade of docs/operations/upgrade.md on a cluster of an earlier build, under load."""

import asyncio
from collections.abc import Callable

import pytest

from kvstore.client import Client
from tests.e2e.upgrades.clusters import upgrade
from tests.e2e.upgrades.load import Load
from tests.support.builds import build_of
from tests.support.cluster import Cluster, Member
from tests.support.releases import previous_release

LEASE_SECONDS = 30


async def all_answer(member: Member) -> None:
    """Wait until the upgraded member reports all peers as reachable."""
    async with Client(member.client_url, timeout=30, dial_timeout=20) as client, asyncio.timeout(60):
        while not all(peer.is_reachable for peer in (await client.peers()).peers):
            await asyncio.sleep(0.1)


async def upgrade_all(cluster: Cluster) -> None:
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
            await load.check()
            working[1].cancel()
        assert not session.is_lost
        assert (await client.get("held")).count == 1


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
        asyncio.run(upgrade_all(cluster))

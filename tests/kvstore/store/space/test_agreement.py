"""Only the limits that the cluster has agreed on delete data. tests/sim/properties/test_space.py has random changes."""

import pytest

from kvstore.client import Client, ClusterLimits
from kvstore.client.errors import ClientError, NoSpace, PermissionDenied
from kvstore.client.topics import VersionConflict
from tests.kvstore.store.levels.feature_support import connected, create_as_older_release, start
from tests.kvstore.store.live import Live
from tests.kvstore.store.space.clusters import join, restart, restored, run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = 20
SMALL = 1_100_000  # the orders nearly fill this quota
LARGE = 8 * SMALL


async def publish_orders(member, expected=0):
    async with Client(member.url, timeout=60) as client:
        for number in range(ORDERS):
            await client.publish("orders", bytes(50_000), key=str(number), expected=expected)


async def orders_left(live):
    leader = await live.leader(healthy=False)
    await run_retention(live)
    async with Client(leader.url, timeout=60) as client:
        return (await client.get("kvstore/topics/orders/", prefix=True, count_only=True)).count


async def loses_orders(live):
    return await orders_left(live) < ORDERS


@pytest.fixture
async def old(tmp_path, monkeypatch):
    """A member at feature level 8, which records no limits, with the orders in a large store."""
    monkeypatch.setattr("kvstore.common.levels.FLOOR", 8)
    live = Live(tmp_path, 1, quota_backend_bytes=LARGE)
    [member] = live.create()
    await create_as_older_release(live)
    await start(member)
    await publish_orders(member)
    yield live
    await live.__aexit__()


async def test_limits_rise_with_any_voter_and_fall_only_on_request(tmp_path):
    async with Live(tmp_path, 1, quota_backend_bytes=2 * SMALL) as live:
        [leader] = live.running
        await publish_orders(leader, expected=None)  # a topic whose keys are compared would keep them
        await restart(leader, quota_backend_bytes=LARGE)
        await leader.server.limits._agree()
        await restart(leader, quota_backend_bytes=SMALL)
        async with Client(leader.url, timeout=60) as client:
            assert (await client.cluster_limits()).quota_bytes == LARGE
            with pytest.raises(NoSpace):
                await client.put("raises the alarm", bytes(200_000))
            assert await orders_left(live) == ORDERS

            assert await client.lower_cluster_limits() == ClusterLimits(SMALL, reclaims=True, backup_log_retention=0)
            assert (await client.cluster_limits()).quota_bytes == SMALL
            await until(lambda: loses_orders(live))
            await until(lambda: not leader.server.quota.has_alarm)


async def test_lowering_takes_the_settings_of_every_voter(tmp_path):
    async with Live(tmp_path, 3, quota_backend_bytes=SMALL, election_timeout=1500) as live:
        follower = await live.follower()
        await restart(follower, quota_backend_bytes=LARGE)
        await connected(*live.running)
        other = next(member for member in live.running if member is not follower)
        await until(lambda: other.server.limits.agreed().quota_bytes == LARGE)
        async with Client(other.url, timeout=60) as client:
            assert (await client.lower_cluster_limits()).quota_bytes == LARGE
            await follower.stop()
            with pytest.raises(ClientError, match=f"the settings of {follower.config.name} are unknown"):
                await client.lower_cluster_limits()


async def test_settings_of_a_learner_count_only_once_it_votes(tmp_path):
    async with Live(tmp_path, 1, quota_backend_bytes=SMALL) as live:
        [leader] = live.running
        await leader.server.limits._agree()
        learner = await join(live, quota_backend_bytes=LARGE, auto_compaction_at_quota=False, learner_forwards=True)
        await learner.server.limits._agree()
        unchanged = ClusterLimits(SMALL, reclaims=True, backup_log_retention=0)
        for member in (leader, learner):
            async with Client(member.url, timeout=60) as client:
                assert await client.cluster_limits() == unchanged
                assert await client.lower_cluster_limits() == unchanged

        async with Client(leader.url, timeout=60) as client:
            await learner.stop()
            assert await client.lower_cluster_limits() == unchanged
            await start(learner)
            await live.leader()
            await client.member_promote(learner.id)
        await until(lambda: leader.server.limits.agreed().quota_bytes == LARGE)


async def test_only_root_lowers_the_limits(tmp_path):
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=60) as client:
        for user in ("root", "ann"):
            await client.auth.user_add(user, "secret")
        await client.auth.user_grant_role("root", "root")
        await client.auth.enable()
        async with Client(live.running[0].url, timeout=60, user="ann", password="secret") as ann:
            with pytest.raises(PermissionDenied):
                await ann.lower_cluster_limits()


async def test_a_restart_does_not_turn_reclaiming_on(tmp_path):
    async with Live(tmp_path, 1, quota_backend_bytes=SMALL, auto_compaction_at_quota=False) as live:
        await publish_orders(live.running[0])
        await restart(live.running[0], auto_compaction_at_quota=True)
        assert await orders_left(live) == ORDERS


@pytest.mark.parametrize(("quota", "is_complete"), [(SMALL, True), (SMALL, False), (SMALL // 4, True)])
async def test_a_quota_that_would_delete_from_an_older_backup_is_adopted_only_on_request(
    old, tmp_path, quota, is_complete
):
    live = await restored(old.running[0], tmp_path / "restored", is_complete=is_complete, quota_backend_bytes=quota)
    [member] = live.members.values()
    await start(member)
    try:
        assert await orders_left(live) == ORDERS
        async with Client(member.url, timeout=60) as client:
            assert await client.cluster_limits() is None
            await client.lower_cluster_limits()
        await until(lambda: loses_orders(live))
    finally:
        await live.__aexit__()


async def test_a_topic_that_keeps_its_keys_refuses_a_duplicate_after_reclaiming(tmp_path):
    async with (
        Live(tmp_path, 1, quota_backend_bytes=2 * SMALL) as live,
        Client(live.running[0].url, timeout=60) as client,
    ):
        assert (await client.set_topic_limits("orders", keep_keys=True)).keep_keys
        with pytest.raises(ClientError, match="cannot have limits"):
            await client.set_topic_limits("orders", max_messages=1)
        await publish_orders(live.running[0])
        for number in range(30):  # more than the store has room for
            await client.publish("clicks", bytes(50_000), key=str(number))
            await until(lambda: not live.running[0].server.quota.needs_reclaiming)
        with pytest.raises(VersionConflict):
            await client.publish("orders", "again", key="0", expected=0)

        await client.set_topic_limits("orders", keep_keys=False)
        assert not (await client.quotas()).topics

"""Scripted tests of gaps in the shipped log, which tests/sim/backups rarely reaches or gives a shorter interval."""

import asyncio
from unittest.mock import patch

from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import Transient
from kvstore.operations.backup.complete.timeline import Part, Timeline
from kvstore.operations.recovery import coverage
from kvstore.operations.recovery.base_writer import RENEW_PARTS
from kvstore.operations.recovery.coverage import FULL_LISTING_SECONDS, Coverage
from kvstore.operations.recovery.point_in_time import Target
from kvstore.operations.recovery.progress import STALE_SECONDS
from tests.sim.backups.checks import PROMISE
from tests.sim.backups.cluster import Cluster, State
from tests.sim.backups.store import Store
from tests.sim.backups.world import World
from tests.sim.scripted_cluster import start, until

NOTICE_SECONDS = 180
SEED = 6  # draws one member, a bucket and no encryption


def test_lag_rises_within_three_minutes_and_a_base_backup_follows(tmp_path):
    async def script():
        cluster = Cluster(world, store, "cluster")
        world.checker.clusters.append(cluster)
        [member] = await start(cluster.members)
        shipper = member.server.shipper
        await until(lambda: shipper.restorable_time and not shipper.lag_seconds)
        await asyncio.sleep(5)

        [base] = bases()
        store.write(base, None)
        await until(lambda: shipper.lag_seconds, NOTICE_SECONDS)
        await until(lambda: bases() and not shipper.lag_seconds)

    def bases():
        return [path for path in store.objects if "/base/" in path]

    world = World(SEED, 0, tmp_path, None)
    store = world.checker.store
    run(world, script)


def test_restart_neither_hides_an_unreachable_destination_nor_invents_one(tmp_path):
    async def script():
        cluster = Cluster(world, store, "cluster")
        world.checker.clusters.append(cluster)
        [member] = await start(cluster.members)
        await until(lambda: member.server.shipper.restorable_time and not member.server.shipper.lag_seconds)
        with patch.object(store, "call", side_effect=Transient("unreachable")):
            for _ in range(4):  # no process lives long enough to become stale by itself
                await asyncio.sleep(STALE_SECONDS / 3)
                member.crash()
                await start([member])
            assert member.server.shipper.status().is_stale

        await until(lambda: not member.server.shipper.lag_seconds)
        await asyncio.sleep(2)
        member.crash()
        await asyncio.sleep(2 * STALE_SECONDS)
        with patch.object(store, "call", side_effect=Transient("unreachable")):
            await start([member])
            assert not member.server.shipper.status().is_stale

    world = World(SEED, 0, tmp_path, None)
    store = world.checker.store
    run(world, script)


def test_restart_neither_hides_a_gap_nor_forgets_the_base_backup(tmp_path):
    async def script():
        cluster = Cluster(world, store, "cluster")
        checker.clusters.append(cluster)
        [member] = await start(cluster.members)
        cluster.origin = member.origin
        await until(lambda: member.server.shipper.restorable_time)

        with patch.object(store, "put", put_all_but_bases):
            writing = cluster.client.spawn(cluster.write())
            await until(lambda: len(parts()) >= 3)
            writing.cancel()
            store.write(parts()[-2], None)
            await asyncio.sleep(STALE_SECONDS)
            member.crash()
            parts_before = parts()
            await start([member])
            await until(lambda: parts() != parts_before)
            assert member.server.shipper.status().is_stale
            assert "are missing" in checker._try(store.url)

        await until(lambda: not member.server.shipper.lag_seconds, NOTICE_SECONDS)
        assert checker._try(store.url).keys.keys() >= {write.key for write in cluster.writes}

    def put_all_but_bases(path, *arguments):
        if "/base/" in path:
            raise Transient("unreachable")
        Store.put(store, path, *arguments)

    def parts():
        return sorted(path for path in store.objects if "/parts/" in path)

    world = World(SEED, 0, tmp_path, None)
    checker = world.checker
    store = checker.store
    run(world, script)


def test_restart_ships_the_entries_before_a_base_backup_that_overtook_the_parts(tmp_path):
    async def script():
        cluster = Cluster(world, store, "cluster")
        checker.clusters.append(cluster)
        [member] = await start(cluster.members)
        cluster.origin = member.origin
        await until(lambda: member.server.shipper.restorable_time)

        with patch.object(store, "put", put_all_but_parts):
            writing = cluster.client.spawn(cluster.write())
            await until(lambda: len(cluster.writes) >= 3)
            writing.cancel()
            await member.process.spawn(member.server.shipper._progress.writer.renew_base())
            member.crash()
        await start([member])
        await asyncio.sleep(PROMISE)

        for write in cluster.writes:
            restored = checker._try(store.url, Target(revision=write.revision))
            assert isinstance(restored, State), restored
            assert restored.revision == write.revision

    def put_all_but_parts(path, *arguments):
        if "/parts/" in path:
            raise Transient("unreachable")
        Store.put(store, path, *arguments)

    world = World(SEED, 0, tmp_path, None)
    checker = world.checker
    store = checker.store
    run(world, script)


def run(world, script):
    with world.installed(), patch.object(coverage, "FULL_LISTING_SECONDS", FULL_LISTING_SECONDS):
        try:
            world.run(script())
        finally:
            for member in world.members():
                member.release()


async def test_longest_log_is_listed_every_three_minutes(tmp_path):
    """The interval grows with the number of parts, until a new base backup is due."""
    parts = [Part(index, index, 1, index, size=1) for index in range(1, RENEW_PARTS + 1)]
    listing = Coverage(Bucket(tmp_path), "timeline", lambda: 0.0)
    with patch.object(Timeline, "parts", return_value=parts):
        await listing.list_all()
    assert FULL_LISTING_SECONDS < listing.listing_seconds < NOTICE_SECONDS

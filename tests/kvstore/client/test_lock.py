"""Tests the client's locks and elections, alone and together with the Lock and Election services."""

import asyncio
from typing import Any
from unittest.mock import patch

import grpc.aio
import pytest

from kvstore.client import Client, GetResult, errors, txn
from kvstore.client.recipes.election import Election
from kvstore.client.recipes.lock import Lock
from kvstore.pb.v3election_pb2 import CampaignRequest, ResignRequest
from kvstore.pb.v3election_pb2_grpc import ElectionStub
from kvstore.pb.v3lock_pb2 import LockRequest, UnlockRequest
from kvstore.pb.v3lock_pb2_grpc import LockStub
from tests.kvstore.client.clusters import Cluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIMEOUT_SECONDS = 20.0


async def queued(client: Client, prefix: str, count: int) -> list[bytes]:
    """Wait until the prefix has `count` keys, and return them oldest first."""

    async def filled() -> list[GetResult]:  # a list, because a result without keys is false
        found = await client.get(prefix, prefix=True, sort_by="create", order="ascend")
        return [found] if found.count == count else []

    [found] = await until(filled, f"{count} keys under {prefix}", TIMEOUT_SECONDS)
    return [kv.key for kv in found.kvs]


async def test_lock_is_exclusive_and_granted_in_arrival_order(cluster: Cluster) -> None:
    seen: list[tuple[int, int]] = []
    inside = 0

    async def work(number: int) -> None:
        nonlocal inside
        async with Client(cluster.endpoints) as client, client.lock("l/one") as lock:
            inside += 1
            assert inside == 1
            seen.append((number, lock.revision))
            # With this comparison the transaction fails if the lock is no longer held.
            await client.txn([txn.create_revision(lock.key).equals(lock.revision)], [txn.put("l/last", str(number))])
            await asyncio.sleep(0.01)
            inside -= 1

    async with Client(cluster.endpoints) as client:
        async with client.lock("l/one"):
            tasks = []
            for number in range(5):
                tasks.append(asyncio.create_task(work(number)))
                await queued(client, "l/one/", number + 2)
        await asyncio.wait_for(asyncio.gather(*tasks), TIMEOUT_SECONDS)
        assert [number for number, _ in seen] == [0, 1, 2, 3, 4]
        assert seen == sorted(seen, key=lambda one: one[1]), "fencing revisions grow"
        assert (await client.get("l/last")).value == b"4"
        assert await queued(client, "l/one/", 0) == []


async def test_a_waiter_that_gives_up_leaves_the_queue(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client, client.session() as session:
        async with client.lock("l/two"):

            async def wait() -> None:
                async with client.lock("l/two", session=session):
                    raise AssertionError("two holders")

            waiting = asyncio.create_task(wait())
            await queued(client, "l/two/", 2)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert len(await queued(client, "l/two/", 1)) == 1
        async with client.lock("l/two", session=session) as again:
            assert again.key == b"l/two/%x" % session.lease
        assert await queued(client, "l/two/", 0) == [], "given back before the session ends"
        assert not session.is_lost


async def test_holder_and_waiter_are_notified_when_their_sessions_are_lost(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        async with client.session(ttl=3) as session, client.lock("l/three", session=session) as held:
            waiting = asyncio.create_task(enter(client.lock("l/three", ttl=3)))
            [_, second] = await queued(client, "l/three/", 2)
            await client.lease_revoke(int(second.rpartition(b"/")[2], 16))
            with pytest.raises(errors.SessionExpired):
                await asyncio.wait_for(waiting, TIMEOUT_SECONDS)
            assert not held.is_lost
            await client.lease_revoke(session.lease)
            await asyncio.wait_for(held.lost(), TIMEOUT_SECONDS)
            assert held.is_lost
        async with client.lock("l/three"):
            pass


async def test_waiter_whose_key_was_deleted_does_not_acquire_the_lock(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        async with client.lock("l/six"):
            waiting = asyncio.create_task(enter(client.lock("l/six")))
            [_, second] = await queued(client, "l/six/", 2)
            await client.delete(second)
        with pytest.raises(errors.SessionExpired):
            await asyncio.wait_for(waiting, TIMEOUT_SECONDS)


async def enter(lock: Lock) -> None:
    async with lock:
        raise AssertionError("not ours")


async def test_lock_passes_to_the_waiter_across_a_leader_change(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        statuses = [await client.status(endpoint) for endpoint in cluster.endpoints]
        leader = next(number for number, status in enumerate(statuses) if status.is_leader)

        async def second() -> int:
            async with Client(cluster.endpoints) as other, other.lock("l/four") as lock:
                return lock.revision

        async with client.lock("l/four") as held:
            waiting = asyncio.create_task(second())
            await queued(client, "l/four/", 2)
            cluster.kill(leader)
        try:
            assert await asyncio.wait_for(waiting, TIMEOUT_SECONDS) > held.revision
        finally:
            cluster.start_member(leader)
            await asyncio.to_thread(cluster.wait_ready)


async def test_the_lock_service_and_the_client_share_a_queue(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client, grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
        service: Any = LockStub(channel)
        lease = (await client.lease_grant(60)).id
        async with client.lock("l/five"):
            waiting = asyncio.ensure_future(service.Lock(LockRequest(name=b"l/five", lease=lease)))
            await queued(client, "l/five/", 2)
        locked = await asyncio.wait_for(waiting, TIMEOUT_SECONDS)
        mine = asyncio.create_task(held_once(client.lock("l/five")))
        await queued(client, "l/five/", 2)
        assert not mine.done()
        await service.Unlock(UnlockRequest(key=locked.key))
        await asyncio.wait_for(mine, TIMEOUT_SECONDS)


async def held_once(lock: Lock) -> None:
    async with lock:
        pass


async def test_election_leadership_passes_in_order_and_is_observed(cluster: Cluster) -> None:
    async with (
        Client(cluster.endpoints) as client,
        Client(cluster.endpoints) as other,
        grpc.aio.insecure_channel(cluster.endpoints[0]) as channel,
    ):
        watched: list[bytes] = []

        async def watch() -> None:
            async for kv in Election(client, "e").observe():
                watched.append(kv.value)

        observer = asyncio.create_task(watch())
        assert await client.election("e").leader() is None
        async with client.election("e") as first, other.election("e") as second:
            await first.campaign("one")
            await until(lambda: watched[-1:] == [b"one"], timeout=TIMEOUT_SECONDS)
            standing = asyncio.create_task(second.campaign("two"))
            await queued(client, "e/", 2)
            await first.proclaim("uno")
            await until(lambda: watched[-1:] == [b"uno"], timeout=TIMEOUT_SECONDS)
            service: Any = ElectionStub(channel)
            third = asyncio.ensure_future(service.Campaign(CampaignRequest(name=b"e", value=b"three")))
            await queued(client, "e/", 3)
            await first.resign()
            await asyncio.wait_for(standing, TIMEOUT_SECONDS)
            await until(lambda: watched[-1:] == [b"two"], timeout=TIMEOUT_SECONDS)
            assert second.revision > 0
            with pytest.raises(errors.NotLeader):
                await first.proclaim("x")
            await second.resign()
            led = await asyncio.wait_for(third, TIMEOUT_SECONDS)
            await until(lambda: watched[-1:] == [b"three"], timeout=TIMEOUT_SECONDS)
            await service.Resign(ResignRequest(leader=led.leader))
            leader = await client.election("e").leader()
            assert leader is None
        assert watched == [b"one", b"uno", b"two", b"three"]
        observer.cancel()


async def test_proclaim_raises_not_leader_after_the_leaders_key_is_deleted(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client, client.election("f") as election:
        await election.campaign("one")
        await client.delete(election.key)
        with pytest.raises(errors.NotLeader):
            await election.proclaim("two")


@pytest.mark.parametrize("seconds", [0, 0.05])
async def test_lock_with_a_timeout_leaves_the_queue_unless_it_is_free(cluster: Cluster, seconds: float) -> None:
    async with Client(cluster.endpoints) as client, client.session() as session:
        lock = client.lock("l/timed", session=session, timeout=seconds)
        async with client.lock("l/timed", timeout=seconds):
            with pytest.raises(errors.LockTimeout, match="'l/timed' was not free"):
                await asyncio.create_task(enter(lock))
            assert (await client.get("l/timed/", prefix=True)).count == 1
        async with lock:
            assert await queued(client, "l/timed/", 1) == [lock.key]
        with pytest.raises(ValueError, match="timeout must be"):
            client.lock("l/timed", timeout=-1)


async def test_another_timeout_is_not_reported_as_a_busy_lock(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client, client.lock("l/other"):
        failing = patch("kvstore.client.recipes.lock_queue.Contender._wait_first", side_effect=TimeoutError("other"))
        with failing, pytest.raises(TimeoutError, match=r"^other$"):
            await asyncio.create_task(enter(client.lock("l/other")))

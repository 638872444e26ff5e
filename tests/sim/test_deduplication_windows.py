"""Tests for how long whole members remember idempotency keys and message ids."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.client.errors import IdempotencyKeyExpired
from raft.testing.loop import SECOND, Process
from tests.sim.scripted_cluster import simulate, start, until

pytestmark = pytest.mark.slow

MINUTE = 60


async def skip(world, seconds):
    """Stop all processes for nearly that long, and give their timers the last five seconds."""
    world.loop.now += round((seconds - 5) * SECOND)
    await asyncio.sleep(5)


def test_idempotency_key_lasts_five_minutes_through_a_leader_change():
    async def script(world):
        await start(world.members)
        async with Client([member.address for member in world.members], timeout=30) as client:
            # Keys are pruned in generations, so try each minute of one.
            for minute in range(10):
                if minute >= 5:
                    assert await client.increment("n", idempotency_key=f"key {minute - 5}") == minute - 4
                assert await client.increment("n", idempotency_key=f"key {minute}") == minute + 1
                if minute == 4:
                    next(member for member in world.members if member.leads).kill(power=True)
                await skip(world, MINUTE - 1)
            await skip(world, 10 * MINUTE)
            assert await client.increment("n", idempotency_key="key 0") == 11

    simulate(script)


def test_write_that_outlasts_its_key_raises_and_is_not_applied_again():
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address, timeout=60 * MINUTE) as client:
            await client.increment("n")
            member.delay_apply(1)
            write = asyncio.create_task(client.increment("n"))
            await until(lambda: member.before_apply is None)
            member.kill(power=False)
            await skip(world, 15 * MINUTE)
            member.start()
            with pytest.raises(IdempotencyKeyExpired) as raised:
                await write
            assert raised.value.outcome_unknown
            assert (await client.get("n")).value == b"2"

    simulate(script, members=1)


def test_message_id_lasts_ten_minutes():
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address) as publisher, Client(member.address) as other:
            # A client's ids share a lease, so try each minute of that lease's life.
            revisions = []
            for minute in range(30):
                if minute >= 10:
                    repeat = await other.publish("orders", "again", id=f"id {minute - 10}")
                    assert (repeat.repeated, repeat.revision) == (True, revisions[minute - 10])
                revisions.append((await publisher.publish("orders", "first", id=f"id {minute}")).revision)
                await skip(world, MINUTE - 0.5)
            assert not (await other.publish("orders", "again", id="id 0")).repeated

    simulate(script, members=1)


def test_message_id_lasts_ten_minutes_after_the_publisher_has_slept():
    async def script(world):
        async def publish(id_):
            return await machine.spawn(client.publish("orders", "paid", id=id_))

        async def new_client():
            return Client(member.address)

        [member] = await start(world.members)
        machine = Process(world.loop, "publisher")
        client = await machine.spawn(new_client())
        await publish("before")
        machine.pause()
        machine.set_rate(1e-6)  # the monotonic clock stands still
        await skip(world, 19 * MINUTE)
        machine.set_rate(1)
        machine.resume()
        await publish("after")
        await skip(world, 2 * MINUTE)
        assert (await publish("after")).repeated

    simulate(script, members=1)

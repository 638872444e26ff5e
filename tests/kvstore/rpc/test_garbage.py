"""Calls leave no work for the garbage collector, whose rare runs pause a member for tens of milliseconds."""

import gc

from kvstore.client import Client
from kvstore.embedded import Member


async def test_calls_create_no_reference_cycles():
    with Member() as member:
        async with Client(member.address) as client:
            await client.status()
            gc.collect()
            gc.disable()
            try:
                for _ in range(200):
                    await client.status()
                    await client.put("a", "b")
                assert gc.collect() < 200
            finally:
                gc.enable()

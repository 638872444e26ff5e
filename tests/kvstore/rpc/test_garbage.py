"""Calls leave nothing to the garbage collector, whose rare runs stop a member for tens of milliseconds."""

import gc

from kvstore.client import Client
from kvstore.embedded import Member


async def test_calls_of_both_kinds_leave_no_circles():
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

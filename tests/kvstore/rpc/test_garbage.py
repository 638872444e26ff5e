"""Calls leave no work for the garbage collector, whose rare runs pause a member for tens of milliseconds."""

import gc

from kvstore.client import Client
from kvstore.embedded import Member

CALLS = 200


async def garbage_from_calls(client: Client) -> int:
    gc.collect()
    gc.disable()
    try:
        for _ in range(CALLS):
            await client.status()
            await client.put("a", "b")
        return gc.collect()
    finally:
        gc.enable()


async def test_calls_create_no_reference_cycles():
    """The count covers the whole process. Leftovers of other tests show up once, but a call's cycle in every round."""
    with Member() as member:
        async with Client(member.address) as client:
            await client.status()
            for _ in range(3):
                garbage = await garbage_from_calls(client)
                if garbage < CALLS:
                    break
            assert garbage < CALLS

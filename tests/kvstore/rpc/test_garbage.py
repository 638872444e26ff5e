"""Calls leave no work for the garbage collector, whose rare runs pause a member for tens of milliseconds."""

import asyncio
import gc
import subprocess
import sys

import pytest

from kvstore.client import Client
from kvstore.embedded import Member

pytestmark = pytest.mark.slow


def test_calls_create_no_reference_cycles():
    """The count covers a whole process, so the threads that other tests have left must not be in it."""
    subprocess.run([sys.executable, "-m", __name__], check=True)


async def check_calls():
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


if __name__ == "__main__":
    asyncio.run(check_calls())

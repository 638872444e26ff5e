"""A fixture for a client of a test member whose clock advances by itself."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async def pass_time() -> None:
        while True:
            await asyncio.sleep(0.01)
            member.server.clock += 0.01

    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        passing = asyncio.create_task(pass_time())
        yield client
        passing.cancel()

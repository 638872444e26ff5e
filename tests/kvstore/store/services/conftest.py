"""The default fixtures of the tests of services. A module that needs another kind of member overrides them."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer
from tests.support.channels import make_channel


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    async with (
        RunningMember(tmp_path / "state", election_timeout=50, progress_seconds=0.2) as member,
        make_channel(member.url) as channel,
    ):
        yield Peer(member.server, channel)


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    async with Client(member.url) as client:
        yield client

"""The default fixtures of the tests of services. A module that needs another kind of member overrides them."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.queues.space.meter import REPORT_SECONDS
from tests.kvstore.services.member import RunningMember
from tests.kvstore.services.stubs import Peer
from tests.kvstore.services.topics import Measure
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


@pytest.fixture
def limiter(member: Any) -> SpaceJobs:
    return SpaceJobs(member.server, member.server.quota, member.server.history)


@pytest.fixture
def backlog(member: Any, client: Client) -> Measure:
    meter = member.server.space.meter

    async def measure() -> int:
        member.server.clock += REPORT_SECONDS
        await meter.scan()
        await meter.report()
        return (await client.quotas()).prefixes[0].backlog_bytes

    return measure

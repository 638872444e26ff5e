"""The default fixtures of the tests of services, and those that limit and measure the space of topics."""

from typing import Any

import pytest

from kvstore.client import Client
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.operations.retention.meter import REPORT_SECONDS
from tests.kvstore.queues.services.topics import Measure
from tests.kvstore.store.services.conftest import client, member

__all__ = ["client", "member"]


@pytest.fixture
def limiter(member: Any) -> SpaceJobs:
    return SpaceJobs(
        member.server, member.server.tasks, member.server.limits, member.server.quota, member.server.history
    )


@pytest.fixture
def backlog(member: Any, client: Client) -> Measure:
    meter = member.server.space.meter

    async def measure() -> int:
        member.server.clock += REPORT_SECONDS
        await meter.scan()
        await meter.report()
        return (await client.quotas()).prefixes[0].backlog_bytes

    return measure

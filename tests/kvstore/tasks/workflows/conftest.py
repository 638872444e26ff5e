"""An embedded member, and an app that uses it."""

import pytest

from kvstore.embedded import Member
from kvstore.tasks import App


@pytest.fixture
def member():
    with Member() as running:
        yield running


@pytest.fixture
async def app(member):
    async with App(member.address) as made:
        yield made


@pytest.fixture
def history():
    """`in_virtual_time` passes the real one, which needs a running loop."""

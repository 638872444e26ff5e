"""An embedded member, and an app that uses it."""

from contextlib import suppress

import pytest

from kvstore.client.errors import NotConnected
from kvstore.embedded import Member
from kvstore.tasks import App
from tests.support.waiting import until


@pytest.fixture
def member():
    with Member() as running:
        yield running


@pytest.fixture
async def app(member):
    """The app is connected already, since a busy machine can stall this process for longer than a dial may take."""

    async def is_connected():
        with suppress(NotConnected):
            return await made.client.status()

    async with App(member.address) as made:
        await until(is_connected, "a connection")
        yield made


@pytest.fixture
def history():
    """`in_virtual_time` passes the real one, which needs a running loop."""

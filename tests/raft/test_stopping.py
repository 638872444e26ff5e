"""A call that waits for another member raises the library's own error when its member stops."""

import asyncio

import pytest

from raft import Member, State
from raft.errors import Stopped
from tests.support.ports import free_ports


class Empty(State):
    def apply(self, command):
        return None


@pytest.mark.slow
async def test_add_raises_stopped(tmp_path):
    own, silent = free_ports(2)
    connections = asyncio.Queue()
    server = await asyncio.start_server(lambda _, writer: connections.put_nowait(writer), "127.0.0.1", silent)
    async with server, Member(Empty(), tmp_path, f"127.0.0.1:{own}", election_seconds=0.2) as member:
        adding = asyncio.create_task(member.add(f"127.0.0.1:{silent}"))
        connection = await connections.get()
        await member.stop()
        [outcome] = await asyncio.gather(adding, return_exceptions=True)
        connection.close()
    assert isinstance(outcome, Stopped)

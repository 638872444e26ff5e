"""HTTP/1.1 on the clients' port of a real member."""

import asyncio
from pathlib import Path

import pytest

from tests.support.cluster import Cluster

CLIENTS = 500


@pytest.mark.slow
async def test_many_simultaneous_first_requests_all_succeed(tmp_path: Path) -> None:
    """The first request loads the HTTP/1.1 server, and clients that lost a member all reconnect at the same time."""
    with Cluster(1, tmp_path) as cluster:
        port = cluster.members[0].client_port

        async def ask() -> bytes:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /version HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            answer = await reader.read()
            writer.close()
            return answer[:12]

        answers = await asyncio.gather(*[ask() for _ in range(CLIENTS)])
    assert answers == [b"HTTP/1.1 200"] * CLIENTS

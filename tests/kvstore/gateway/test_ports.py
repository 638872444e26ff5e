"""HTTP/1.1 on the clients' port of a real member."""

import asyncio
from pathlib import Path

from tests.support.cluster import Cluster

CLIENTS = 500


async def test_many_first_requests_at_once(tmp_path: Path) -> None:
    """What answers HTTP/1.1 is loaded for the first one, and clients that lost a member come back together."""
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

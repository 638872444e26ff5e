"""Tests the history API through the JSON gateway."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from tests.kvstore.operations.gateway.json_client import SECONDS, begin, line, post
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[int]:
    """Yield the gateway port of a member on which the key k was set to 1, then to 2, and then deleted."""
    async with RunningMember(tmp_path / "state") as member:
        handover = Http1Handover(Access(None, Gateway(member.local, 1 << 20)))
        listener = Http1Listener(handover)
        [url] = await listener.start(["http://127.0.0.1:0"])
        port = int(url.rpartition(":")[2])
        for value in ("MQ==", "Mg=="):
            assert (await post(port, "/v3/kv/put", json.dumps({"key": "aw==", "value": value}).encode()))[0] == 200
        assert (await post(port, "/v3/kv/deleterange", b'{"key": "aw=="}'))[0] == 200
        yield port
        listener.close()
        await handover.stop(0)


async def test_state_diff_read_and_follow_work_over_json(port: int) -> None:
    async def ask(path: str, lines: int, **document: object) -> list[Any]:
        """Send a request, and return the results in the first `lines` lines of the streamed response."""
        reader, writer = await begin(port, f"/v3/history/{path}", json.dumps({"key": "aw==", **document}).encode())
        async with asyncio.timeout(SECONDS):
            assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
            answers = [(await line(reader))["result"] for _ in range(lines)]
        writer.close()
        return answers

    [*_, state] = await ask("state", 2, revision=3)
    assert [(kv["value"], kv["version"]) for kv in state["kvs"]] == [("Mg==", "2")]
    [*_, diff] = await ask("diff", 2, from_revision=2, to_revision=3)
    assert [(one["before"]["value"], one["after"]["value"]) for one in diff["differences"]] == [("MQ==", "Mg==")]
    [changes] = await ask("read", 1, backwards=True, kind="PUT", limit=1)
    assert changes["changes"][0]["event"]["kv"]["value"] == "Mg=="
    past, caught_up = await ask("follow", 2)
    assert (len(past["changes"]), caught_up["caught_up"]) == (3, True)

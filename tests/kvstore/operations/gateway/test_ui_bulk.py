"""The routes by which the web UI cancels and deletes tasks: their limits, and what bad input or a hang-up does."""

import asyncio
import base64
import json

import pytest

from kvstore.member.http import make_handovers
from kvstore.operations.gateway import ui_bulk
from kvstore.rpc.server.http1 import Http1Listener
from kvstore.settings.config import resolve
from tests.kvstore.operations.gateway.json_client import begin, line, post
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

CANCEL = "/ui/tasks/cancel"
JSON = "application/json"
IDS = ["a", "b", "c"]
ALL = json.dumps({"filters": {}, "among": IDS}).encode()


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def port(member):
    """The port of a member that has the waiting tasks IDS, of 1,000 bytes each."""
    handover = make_handovers(resolve({}, {}), member.server, member.local).clients
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])
    port = int(url.rpartition(":")[2])
    tasks = [{"id": id_, "payload": base64.b64encode(bytes(1000)).decode()} for id_ in IDS]
    await post(port, "/v3/tasks/submit", json.dumps({"tasks": tasks}).encode())
    yield port
    listener.close()
    await handover.stop(0)


async def states(port):
    _, found = await post(port, "/v3/tasks/list", b"{}")
    return [task["state"] for task in found["tasks"]]


async def last_line(port):
    reader, writer = await begin(port, CANCEL, ALL, content_type=JSON)
    await reader.readuntil(b"\r\n\r\n")
    while "listed" in (found := await line(reader)).get("result", {}):
        pass
    writer.close()
    return found


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b'{"filters": {"queu": "other"}, "among": ["a"]}', "queu"),
        (b'{"filters": {"limit": 1}, "among": ["a"]}', "limit is not a filter"),
        (b'{"filters": {"\\ud800": 1}, "among": ["a"]}', "has no field"),
        (b'{"filters": {"state": "\\ud800"}, "among": ["a"]}', "unknown value"),
        (b'{"filters": {}, "among": [["a"]]}', "invalid request"),
        pytest.param(b'{"filters": {}, "among": [%b"a"]}' % (b"[]," * 200_000), "too many values", id="many"),
        (b'{"among": ["a"]}', "give either"),
        (b"{", "invalid request"),
    ],
)
async def test_invalid_request_changes_nothing(port, body, cause):
    status, response = await post(port, CANCEL, body, content_type=JSON)
    assert status == 400
    assert cause in response["message"]
    assert await states(port) == ["WAITING"] * 3


@pytest.mark.parametrize("headers", [{"content_type": "text/plain"}, {}])
async def test_request_that_another_site_can_send_changes_nothing(port, headers):
    reader, writer = await begin(port, CANCEL, ALL, origin="http://other.example", **headers)
    assert (await reader.readline()).split()[1] == b"415"
    writer.close()
    assert await states(port) == ["WAITING"] * 3


@pytest.mark.parametrize(("limit", "value"), [("LISTED_MAX", 2), ("READ_BYTES_MAX", 2500)])
async def test_action_that_reads_too_much_is_refused(port, monkeypatch, limit, value):
    monkeypatch.setattr(ui_bulk, limit, value)
    assert "use kvctl" in (await last_line(port))["error"]["message"]
    assert await states(port) == ["WAITING"] * 3


async def test_third_action_is_refused_and_hanging_up_stops_the_others(port, monkeypatch):
    waiting = set()

    async def hang(self, *_):
        waiting.add(asyncio.current_task())
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(ui_bulk._LocalCalls, "repeat", hang)
        connections = [await begin(port, CANCEL, ALL, content_type=JSON) for _ in range(2)]
        await until(lambda: len(waiting) == 2 * len(IDS))
        status, response = await post(port, CANCEL, ALL, content_type=JSON)
        assert status == 429
        assert "use kvctl" in response["message"]
        for _, writer in connections:
            writer.close()
        await until(lambda: all(task.cancelled() for task in waiting) and not ui_bulk._SLOTS._taken)
    assert (await last_line(port))["result"]["ids"] == IDS[::-1]

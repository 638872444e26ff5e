"""Tests the lifecycle of a task through the JSON gateway, and the task metrics."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.operations.gateway.metrics.tasks import task_metrics
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from tests.kvstore.operations.gateway.json_client import SECONDS, begin, line, post
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

PAYLOAD = base64.b64encode(b'[["cat.png"],{}]').decode()


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def port(member: RunningMember) -> AsyncIterator[int]:
    handover = Http1Handover(Access(None, Gateway(member.local, 1 << 20)))
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])
    yield int(url.rpartition(":")[2])
    listener.close()
    await handover.stop(0)


def metrics(member: RunningMember) -> dict[tuple[str, ...], float]:
    """Return the task metrics, keyed by the metric's name and the values of its labels."""
    families = task_metrics(member.server.tasks.ledger, member.server.wall_clock())
    return {(family.name, *labels): value for family in families for labels, value in family.series}


async def test_task_lifecycle_works_over_json_and_updates_the_metrics(port: int, member: RunningMember) -> None:
    async def ask(verb: str, **document: Any) -> Any:
        status, answer = await post(port, f"/v3/tasks/{verb}", json.dumps(document).encode())
        assert status == 200, answer
        assert answer.pop("header")["revision"] == "1"
        return answer

    one = {"id": "a", "name": "thumbnail", "queue": "images", "payload": PAYLOAD}
    assert await ask("submit", tasks=[one, {"id": "b", "delay_ms": 60_000}]) == {"ids": ["a", "b"]}
    assert await ask("queue", name="images", concurrency=2) == {}
    assert (await ask("queues"))["queues"] == [
        {"name": "default", "delayed": "1", "stored_bytes": "326"},
        {"name": "images", "concurrency": 2, "waiting": "1", "stored_bytes": "350"},
    ]
    found = metrics(member)
    assert found["kvstore_tasks", "images", "waiting"] == found["kvstore_tasks", "default", "delayed"] == 1
    assert found["kvstore_tasks_submitted_total", "images"] == 1

    _, lease = await post(port, "/v3/lease/grant", b'{"TTL": 60}')
    hello = json.dumps({"worker": lease["ID"], "queues": ["images"], "capacity": 1}).encode()
    chunk = b"%x\r\n%b\r\n" % (len(hello), hello)
    reader, writer = await begin(port, "/v3/tasks/work", chunk, transfer_encoding="chunked")
    async with asyncio.timeout(SECONDS):
        assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
        [attempt] = (await line(reader))["result"]["attempts"]
        assert (attempt["number"], attempt["task"]["payload"]) == (1, PAYLOAD)
        found = metrics(member)
        assert found["kvstore_tasks", "images", "running"] == found["kvstore_task_workers", "images"] == 1

        assert await ask("fail", id="a", token=attempt["token"], error="no") == {"state": "DELAYED"}
        member.server.clock += 2
        [attempt] = (await line(reader))["result"]["attempts"]
        assert attempt["number"] == 2
        assert await ask("complete", id="a", token=attempt["token"], result="Nw==") == {"completed": True}
    writer.close()

    status = (await ask("get", id="a", wait=True))["status"]
    assert (status["state"], status["attempt"], status["result"]) == ("DONE", 2, "Nw==")
    assert await ask("cancel", id="b") == {"state": "CANCELLED"}
    assert await ask("retry", id="b") == {}
    [listed] = (await ask("list", state="WAITING"))["tasks"]
    assert listed["task"]["id"] == "b"
    found = metrics(member)
    assert found["kvstore_tasks_completed_total", "images"] == 1
    assert found["kvstore_task_attempts_failed_total", "images"] == 1


@pytest.mark.parametrize("queue", ["default", "kvstore/subscription/billing"], ids=["worker", "consumer"])
@pytest.mark.parametrize("is_chunked", [False, True], ids=["with a length", "chunked"])
async def test_plain_post_receives_attempts_until_it_disconnects(
    port: int, member: RunningMember, queue: str, is_chunked: bool
) -> None:
    async def ask(route: str, **document: Any) -> Any:
        status, answer = await post(port, f"/v3/{route}", json.dumps(document).encode())
        assert status == 200, answer
        return answer

    await ask("subscriptions/set", subscription={"name": "billing", "pattern": "orders"})
    lease = (await ask("lease/grant", TTL=60))["ID"]
    hello = json.dumps({"worker": lease, "queues": [queue], "capacity": 1}).encode()
    if is_chunked:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(hello), hello)
        reader, writer = await begin(port, "/v3/tasks/work", body, transfer_encoding="chunked")
    else:
        reader, writer = await begin(port, "/v3/tasks/work", hello)
    async with asyncio.timeout(SECONDS):
        await reader.readuntil(b"\r\n\r\n")
        await line(reader)
        for _ in range(2):
            if queue == "default":
                await ask("tasks/submit", tasks=[{"name": "resize"}])
            else:
                await ask("kv/put", key=base64.b64encode(b"kvstore/topics/orders/").decode(), value="Nw==")
            [attempt] = (await line(reader))["result"]["attempts"]
            assert queue == "default" or attempt["change"]["event"]["kv"]["value"] == "Nw=="
            assert (await ask("tasks/complete", id=attempt["task"]["id"], token=attempt["token"]))["completed"]
    writer.close()
    await until(lambda: not member.server.tasks.ledger.workers[int(lease)].row.capacity)


async def test_invalid_later_request_of_a_worker_fails_its_stream(port: int) -> None:
    _, lease = await post(port, "/v3/lease/grant", b'{"TTL": 60}')
    reader, writer = await begin(port, "/v3/tasks/work", b'{"worker": %b} {"beats": 7}' % lease["ID"].encode())
    async with asyncio.timeout(SECONDS):
        await reader.readuntil(b'{"error":')
    writer.close()


async def test_task_errors_map_to_http_statuses(port: int) -> None:
    for verb, document, wanted, text in (
        ("submit", b"{}", 400, "the request has no task"),
        ("get", b'{"id": "nope"}', 404, "no such task"),
        ("complete", b'{"id": "nope", "token": "1"}', 400, "this attempt is over"),
    ):
        status, answer = await post(port, f"/v3/tasks/{verb}", document)
        assert status == wanted, verb
        assert text in answer["message"]


async def test_run_takes_signals_and_returns_its_journal_in_pages(port: int) -> None:
    async def ask(route: str, **document: Any) -> Any:
        return (await post(port, f"/v3/{route}", json.dumps(document).encode()))[1]

    signal = {"request_signal": {"id": "run", "name": "go", "data": "Nw=="}}
    await ask(
        "tasks/submit", tasks=[{"id": "run", "is_workflow": True}, {"id": "task"}], keys_txn={"success": [signal]}
    )
    for _ in range(10):
        responses = (await ask("keys/txn", success=[signal] * 100))["responses"]
        assert [list(one) for one in responses] == [["response_signal"]] * 100
    first = await ask("tasks/journal", id="run")
    last = await ask("tasks/journal", id="run", after=first["entries"][-1]["number"])
    assert (first["more"], "more" in last) == (True, False)
    assert [int(one["number"]) for one in first["entries"] + last["entries"]] == list(range(1, 1002))
    assert last["entries"][-1].items() >= {"kind": "SIGNAL", "name": "go", "data": "Nw=="}.items()

    assert "not a workflow run" in (await ask("tasks/journal", id="task"))["message"]
    assert "no such task" in (await ask("tasks/journal", id="missing"))["message"]
    assert "cannot have request_signal" in (await ask("kv/txn", success=[signal]))["message"]


async def test_keys_and_debounce_work_over_json(port: int) -> None:
    tasks = [{"id": id_, "key": "acme", "unique_key": "u", "debounce": True} for id_ in "ab"]
    await post(port, "/v3/tasks/submit", json.dumps({"tasks": tasks}).encode())
    _, answer = await post(port, "/v3/tasks/list", b"{}")
    listed = [(status["task"]["key"], status["state"]) for status in answer["tasks"]]
    assert listed == [("acme", "CANCELLED"), ("acme", "WAITING")]


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/v3/keys/txn", {"compares": [{"key": "YQ=="}], "success": [{"request_put": {"key": "YQ=="}}]}, "compares"),
        ("/v3/keys/txn", {"compare": [{"key": "YQ==", "revision": 1}]}, "revision"),  # in a message of etcd
        ("/v3/keys/increment", {"key": "YQ==", "min": 0}, "min"),  # an empty value counts too
        ("/v3/history/read", {"key": "YQ==", "rangeend": "Yg=="}, "rangeend"),
    ],
)
async def test_own_routes_refuse_an_unknown_field(port: int, path: str, body: object, field: str) -> None:
    status, error = await post(port, path, json.dumps(body).encode())
    assert status == 400
    assert f"has no field '{field}'; its fields are: " in error["message"]
    status, found = await post(port, "/v3/kv/range", b'{"key": "YQ==", "unknown": 1}')
    assert (status, "kvs" in found) == (200, False)

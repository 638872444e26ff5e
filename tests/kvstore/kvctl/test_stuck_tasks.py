"""The filters for a key and for astray runs, and the holders of a key. kvctl runs inside the test process."""

import json
import sys

import pytest
import typer

from kvstore.pb.tasks_pb2 import Task, TaskListRequest
from kvstore.queues.services.tasks.listing import key_holders
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.workflow_family import ids
from tests.kvstore.tasks.astray_runs import submit_astray_run

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture


@pytest.fixture
async def client(app):
    await submit_astray_run(app.client, "acme-1", "shop", "acme")
    await submit_astray_run(app.client, "bolt-1", "shop", "bolt")
    await submit_astray_run(app.client, "refunded", "shop", "acme", is_astray=False)
    await app.client.tasks.set_queue("shop", key_concurrency=1)
    await app.client.tasks.submit([Task(id=f"{key}-2", queue="shop", key=key) for key in ("acme", "bolt")])
    return app.client


async def test_the_member_applies_the_filters(client):
    request = TaskListRequest(key="acme", only_astray=True)
    response = await client.tasks._read(lambda e: e.tasks.List, request, None)
    assert [status.task.id for status in response.tasks] == ["acme-1"]


async def test_bulk_commands_select_by_the_filters(client, kvctl):
    assert (await kvctl("task", "cancel", "--task-key=bolt", "--dry-run")).out.split() == ["bolt-2", "bolt-1"]
    assert sorted((await kvctl("task", "delete", "--astray", "--dry-run")).out.split()) == ["acme-1", "bolt-1"]
    assert (await kvctl("task", "dismiss", "--queue=shop", "--all", "--task-key=bolt")).out == "1\n"
    assert (await kvctl("task", "retry", "--queue=shop", "--all", "--astray")).out == "1\n"
    assert await ids(client, state="failed") == ["refunded"]


async def test_a_mistaken_key_selects_nothing(client, kvctl):
    for subcommand in (["retry"], ["dismiss"], ["cancel", "--yes"], ["delete", "--yes"]):
        for mistake in (["--task-key="], ["--task-key=acme", "--task-key=bolt"], ["--key=acme"]):
            assert (await kvctl("task", *subcommand, "--queue=shop", "--all", *mistake)).code, mistake
    assert (await kvctl("task", "retry", "refunded", "--astray")).code == 2
    assert await ids(client, state="failed") == ["acme-1", "bolt-1", "refunded"]


async def test_the_confirmation_of_a_deletion_counts_astray_runs(client, kvctl, monkeypatch):
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: True)
    assert "This includes 2 astray runs." in (await kvctl("task", "delete", "--state=failed")).err


async def test_a_waiting_task_names_the_holders_of_its_key(client, kvctl, monkeypatch):
    assert "Key held by: acme-1\n" in (await kvctl("task", "show", "acme-2")).out
    assert json.loads((await kvctl("task", "show", "bolt-2", "-w", "json")).out)["key_holders"] == ["bolt-1"]
    assert "key_holder" not in (await kvctl("task", "show", "acme-1", "-w", "json")).out

    monkeypatch.setattr(key_holders, "EXAMINED_MAX", 1)
    assert "Key held by: 1 other task\n" in (await kvctl("task", "show", "acme-2")).out
    await client.tasks.retry("acme-1")  # a holder that is due is found without a search
    assert "Key held by: acme-1\n" in (await kvctl("task", "show", "acme-2")).out

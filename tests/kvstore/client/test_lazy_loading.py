"""The client of kvctl loads only what it uses, and the packages still look complete."""

import asyncio
import importlib
import inspect
import subprocess
import sys
import typing

import pytest

from kvstore.client import Client, SyncClient
from tests.kvstore.client.fake import FakeMember

PROGRAM = """
import asyncio
import sys
import kvstore.client

async def main():
    async with kvstore.client.client.Client(sys.argv[1], timeout=60, dial_timeout=60) as client:
        await client.get("key")

asyncio.run(main())
print(*sys.modules)
assert kvstore.client.tasks.TaskCalls
"""
WITHOUT_DESCRIPTORS = """
import asyncio
import resource
import sys
import kvstore.rpc.client.channel
from kvstore.client import Client, errors, txn

async def main():
    async with Client(sys.argv[1], dial_timeout=0.1) as client:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
        txn.signal("run", "name")
        try:
            await client.get("key")
        except errors.Unavailable:
            print("unavailable")

asyncio.run(main())
"""


async def test_call_fails_with_a_client_error_when_no_module_can_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_RPC", "native")
    async with FakeMember() as member:
        command = [sys.executable, "-c", WITHOUT_DESCRIPTORS, member.url]
        assert await asyncio.to_thread(subprocess.check_output, command, text=True) == "unavailable\n"


async def test_get_loads_nothing_that_only_other_calls_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_RPC", "native")
    async with FakeMember() as member:
        command = [sys.executable, "-c", PROGRAM, member.url]
        output = await asyncio.to_thread(subprocess.check_output, command, text=True)
    loaded = {name.removeprefix("kvstore.client.") for name in output.split()}
    assert "kv" in loaded
    assert not loaded & {"grpc", "structlog"}
    assert not loaded & {
        "auth",
        "background_loop",
        "consumer",
        "subscription",
        "tasks",
        "types.leases",
        "types.members",
    }


@pytest.mark.parametrize("name", ["kvstore.client", "kvstore.client.types"])
def test_package_lists_and_provides_its_names(name: str) -> None:
    package = importlib.import_module(name)
    assert set(package.__all__) <= set(dir(package))
    assert all(hasattr(package, attribute) for attribute in dir(package))
    assert not hasattr(package, "missing")


@pytest.mark.parametrize("client_class", [Client, SyncClient])
def test_annotations_of_all_calls_can_be_resolved(client_class: type) -> None:
    for _, method in inspect.getmembers(client_class, inspect.isfunction):
        typing.get_type_hints(method)

"""Tests that `kvctl top` finds a flooding client in a real cluster, also while a member runs the previous release."""

import asyncio
import json
import time
from asyncio.subprocess import PIPE
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import pytest

from kvstore.client import Client
from tests.e2e.upgrades.clusters import old_cluster
from tests.kvstore.client.clusters import BIN
from tests.kvstore.operations.gateway.json_client import post
from tests.support.cluster import Cluster
from tests.support.waiting import until

QUIET_CLIENTS = 50
LAST_WITHOUT_TOP = "0cc62a4f"  # release 0.7


async def kvctl_top(url: str) -> tuple[dict[str, Any], str]:
    command = [BIN / "kvctl", f"--endpoints={url}", "top", "-w", "json"]
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE)
    out, err = await process.communicate()
    assert process.returncode == 0, err
    return json.loads(out), err.decode()


async def repeat(request: Callable[[], Awaitable[object]], pause: float = 0) -> None:
    while True:
        await request()
        await asyncio.sleep(pause)


async def find_flood(cluster: Cluster, is_json: bool) -> None:
    urls = [member.client_url for member in cluster.members]
    async with AsyncExitStack() as stack:

        def start(request: Callable[[], Awaitable[object]], pause: float = 0) -> None:
            stack.callback(asyncio.create_task(repeat(request, pause)).cancel)

        for number in range(QUIET_CLIENTS):
            quiet = await stack.enter_async_context(Client(urls[number % 3]))
            await quiet.put(f"quiet{number}", "v")
            start(partial(quiet.get, f"quiet{number}"), pause=1)

        flooder = await stack.enter_async_context(Client(urls[2]))
        by_json = partial(post, int(urls[2].rpartition(":")[2]), "/v3/kv/range", b'{"key": "aG90"}')
        began = time.monotonic()
        for _ in range(20):
            start(by_json if is_json else partial(flooder.get, "hot"))

        async def tables_with_flood() -> dict[str, Any] | None:
            tables, _ = await kvctl_top(urls[0])
            return tables if tables["clients"][0]["key"] == "hot" else None

        tables = await until(tables_with_flood, "top names the flood")
        print(f"named after {time.monotonic() - began:.1f} s: {tables['clients'][0]}")

    assert tables["keys"][0]["key"] == "hot"
    host, _, port = tables["keys"][0]["address"].partition(":")
    assert host == "127.0.0.1"
    assert bool(port) != is_json  # each JSON request has a connection of its own


@pytest.mark.parametrize("is_json", [False, True], ids=["grpc", "json"])
def test_top_names_a_flooding_client_among_quiet_ones(make_cluster: Callable[..., Cluster], is_json: bool) -> None:
    with make_cluster(3) as cluster:
        asyncio.run(find_flood(cluster, is_json))


@pytest.mark.long
def test_top_names_a_member_whose_release_lacks_it(make_cluster: Callable[..., Cluster]) -> None:
    cluster = old_cluster(make_cluster, LAST_WITHOUT_TOP)
    with cluster:
        upgraded = cluster.members[0]
        upgraded.stop()
        upgraded.wrapper = []
        cluster.start()
        tables, warnings = asyncio.run(kvctl_top(upgraded.client_url))
    assert tables["missing"] == {"m2": "its release is too old", "m3": "its release is too old"}
    assert "Warning: the load of member m2 is missing: its release is too old" in warnings

"""Tests the measurement of load on members, and how `kvctl top` ranks and prints it."""

import asyncio
import json
import random
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.auth.table import Identity
from kvstore.client import Client
from kvstore.kvctl.commands.top import rankings
from kvstore.operations.load.top import EVENTS_PER_THRESHOLD, MEASUREMENTS_MAX, WATCHES_MAX, Sample
from kvstore.pb.peer_pb2 import Load, MemberLoad, TopRequest
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.rpc.server.origin import LocalCall, Origin
from kvstore.store.membership.leader_calls import TOP
from tests.kvstore.client.clusters import BIN
from tests.kvstore.kvctl.in_process import Kvctl, app, kvctl
from tests.kvstore.store.live import Live
from tests.support.seed import FIXED
from tests.support.waiting import until

__all__ = ["app", "kvctl"]

RANGE = "/etcdserverpb.KV/Range"
SECONDS = "kvstore.operations.load.top.SECONDS"


async def top(client: Client) -> list[MemberLoad]:
    return list((await client._calls.long_poll(lambda e: e.peers.Top, TopRequest(), 3600)).members)


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with Live(tmp_path, 3) as live:
        pairs = [(one.server.peers, other.id) for one in live.running for other in live.running]
        await until(lambda: all(peers.is_connected(other) for peers, other in pairs), "all are connected")
        yield live


def is_measuring(live: Live) -> list[bool]:
    return [bool(member._rpc.samplers) for member in live.running]


def new_sample() -> Sample:
    random.seed(FIXED)
    return Sample(Mock(identify=lambda _: Identity("ann", 1)))


async def test_each_member_reports_its_own_clients_and_their_watches(live: Live) -> None:
    first, second, _ = live.running
    async with Client(first.url) as root, Client(second.url) as client, client.watch("config/", prefix=True):
        await client.put("big", "v" * 5000)

        async def work() -> None:
            while True:
                await client.get("big")
                await asyncio.gather(*[client.put("config/a", "v") for _ in range(3)])  # these go as PutMany
                await client.member_list()  # a generated servicer

        async def measure() -> dict[tuple[str, str], Load] | None:
            members = {one.member.name: one for one in await top(root)}
            assert [one.error for one in members.values()] == ["", "", ""]
            assert not members["m3"].loads
            loads = {(load.method.rpartition("/")[2], load.key): load for load in members["m2"].loads}
            responses = [("Range", "big"), ("Put", "config/a"), ("MemberList", ""), ("Watch", "")]
            return loads if all(name in loads and loads[name].sent_bytes for name in responses) else None

        working = asyncio.create_task(work())
        loads = await until(measure, "a measurement that has seen a whole round")
        working.cancel()

    assert "PutMany" not in {method for method, _ in loads}
    assert loads["Watch", "config/*"].watches == 1
    assert loads["Range", "big"].sent_bytes > 100 * loads["Range", "big"].received_bytes
    assert loads["Range", "big"].seconds > 0
    assert loads["Range", "big"].address.startswith("127.0.0.1:")


async def test_members_that_do_not_measure_are_named(live: Live, monkeypatch) -> None:
    first, old, stopped = live.running
    del old.server.leader_calls.methods[TOP]
    await stopped.stop()
    async with Client(first.url) as client:
        errors = {one.member.name: one.error for one in await top(client)}
        assert errors == {"m1": "", "m2": "its release is too old", "m3": "it does not respond"}

        await old.stop()  # there is no quorum any more
        monkeypatch.setattr(SECONDS, 0.01)
        assert [one.member.name for one in await top(client) if not one.error] == ["m1"]


async def test_measurements_are_limited_and_end_when_their_callers_go(live: Live, monkeypatch) -> None:
    monkeypatch.setattr(SECONDS, 3600)
    assert not any(is_measuring(live))
    async with Client(live.running[0].url) as client:
        calls = [asyncio.create_task(top(client)) for _ in range(MEASUREMENTS_MAX)]
        await until(lambda: {len(one._rpc.samplers) for one in live.running} == {MEASUREMENTS_MAX}, "all measure")
        assert {one.error for one in await top(client)} == {"4 measurements are already running"}

        for call in calls:
            call.cancel()
        await until(lambda: not any(is_measuring(live)), "all members have stopped")


@pytest.mark.slow
async def test_measurement_ends_when_its_caller_is_killed(live: Live, monkeypatch) -> None:
    monkeypatch.setattr(SECONDS, 3600)
    options = [f"--endpoints={live.running[0].url}", "--command-timeout=1h"]
    caller = await asyncio.create_subprocess_exec(BIN / "kvctl", *options, "top")
    try:
        await until(lambda: all(is_measuring(live)), "all members measure")
    finally:
        caller.kill()
        await caller.wait()
    await until(lambda: not any(is_measuring(live)), "all members have stopped")


async def test_flood_of_distinct_keys_and_addresses_is_sampled_and_hides_no_large_response() -> None:
    sample = new_sample()
    for number in range(50_000):
        call = LocalCall(RangeRequest(key=b"%d" % number).SerializeToString(), Origin(peer=f"ipv4:10.0.0.1:{number}"))
        sample.add(RANGE, call, call.request, sent=None, seconds=0)
    sample.add(RANGE, call, RangeRequest(key=b"large").SerializeToString(), sent=1_000_000, seconds=0)

    loads = list(sample.loads.values())
    assert len(loads) < 8 * EVENTS_PER_THRESHOLD
    assert sum(load.requests for load in loads) == pytest.approx(25_000, rel=0.2)
    assert [load.sent_bytes for load in loads if load.key == "large"] == [500_000]


async def test_many_watches_are_sampled() -> None:
    sample = new_sample()
    stream = LocalCall(b"", Origin())
    watchers = [SimpleNamespace(bounds=(b"%d" % number, None)) for number in range(3 * WATCHES_MAX)]
    sample.add_watches([("ann", stream, one) for one in watchers])
    assert [load.watches for load in sample.loads.values()] == [3] * WATCHES_MAX


def load(address: str, key: str, requests: float = 1, sent_bytes: float = 0) -> Load:
    return Load(user="ann", address=address, method="KV/Range", key=key, requests=requests, sent_bytes=sent_bytes)


def test_ranking_names_a_flood_of_connections_and_keys_and_a_rare_large_read() -> None:
    quiet = [load(f"10.0.1.{number}:1", f"quiet{number}", requests=5, sent_bytes=10) for number in range(50)]
    flood = [load(f"10.0.0.1:{number}", f"jobs/{number}") for number in range(1000)]
    tables = rankings([*quiet, *flood, load("10.0.0.2:7", "*", sent_bytes=1e6)], limit=2)
    assert [(row["address"], row["key"], row["requests"]) for row in tables["clients"]] == [
        ("10.0.0.2:7", "*", 1),
        ("10.0.0.1", "jobs/*", 1000),
    ]
    assert tables["watches"] == []


async def test_kvctl_prints_a_key_as_text(kvctl: Kvctl, app, monkeypatch) -> None:
    monkeypatch.setattr(SECONDS, 0.01)
    async with app.client.watch(b"\x1b[2J\n\xff" + "\u202eé".encode() + b"k" * 1000):
        for write_out in ("table", "simple", "json"):
            code, out, err = await kvctl("top", "-w", write_out)
            assert (code, err) == (0, "")
            text = json.loads(out)["watches"][0]["key"] if write_out == "json" else out
            assert r"\x1b[2J\n\xff\u202eé" + "k" * 189 + "..." in text
            assert "\x1b" not in out

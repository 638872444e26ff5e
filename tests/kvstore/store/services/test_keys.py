"""Tests TTLs and increments on a real member, through the clients, kvctl and the JSON gateway."""

import asyncio
import json
import urllib.error
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from kvstore import rpc
from kvstore.client import Client, NotANumber, OutOfBounds, SyncClient, txn
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import QuotaExceeded, Unimplemented
from kvstore.embedded import Member
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.pb.tasks_pb2 import Task
from kvstore.store.leases.key_expiry import BUSY_KEYS, IDLE_KEYS, KeyExpiry
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.ttls import ttl_rows
from tests.kvstore.kvctl.processes import run
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.fixture
async def client(address: str) -> AsyncIterator[Client]:
    async with Client(address) as made:
        yield made


async def test_watchers_see_an_expiry_as_a_delete_and_no_event_for_a_ttl_change(client: Client) -> None:
    async with client.watch("expiry/", prefix=True, prev_kv=True) as watch:
        await client.put("expiry/a", "v", ttl=timedelta(hours=1))
        assert 3500 < await client.ttl("expiry/a") <= 3600
        assert await client.expire("expiry/a", 0.001)
        events = watch.events()
        put = await anext(events)
        delete = await anext(events)
    assert (put.type, delete.type, delete.prev_kv) == ("PUT", "DELETE", put.kv)
    assert [change.event.type async for change in client.history("expiry/a")].count("DELETE") == 1
    assert await client.ttl("expiry/a") is None
    assert not await client.expire("expiry/a", 1)


async def test_concurrent_increments_return_every_number_once(client: Client) -> None:
    numbers = await asyncio.gather(*[client.increment("many") for _ in range(100)])
    assert sorted(numbers) == list(range(1, 101))
    assert (await client.get("many")).value == b"100"


async def test_a_refused_increment_undoes_its_whole_txn(client: Client) -> None:
    await client.put("refused/text", "ten")
    await client.put("refused/large", str(2**63 - 1))
    for increment, error in (
        (txn.increment("refused/text"), NotANumber),
        (txn.increment("refused/large"), OutOfBounds),
        (txn.increment("refused/new", -1, minimum=0), OutOfBounds),
    ):
        with pytest.raises(error, match=increment.key.decode()) as raised:
            await client.txn(then=[txn.put("refused/first", "v"), increment])
        assert not raised.value.outcome_unknown
    assert (await client.get("refused/", prefix=True)).count == 2


async def test_a_repeated_increment_counts_once(client: Client) -> None:
    assert [await client.increment("once", idempotency_key="the same") for _ in range(2)] == [1, 1]


async def test_prefix_quota_applies_to_increments_and_puts_with_a_ttl(client: Client) -> None:
    await client.set_prefix_quota("q/", max_keys=1)
    await client.increment("q/a")
    for write in (client.increment("q/b"), client.txn(then=[txn.increment("q/b")]), client.put("q/b", ttl=1)):
        with pytest.raises(QuotaExceeded):
            await write


def test_blocking_client_supports_ttls_and_increments(address: str) -> None:
    with SyncClient(address) as client:
        assert client.increment("sync", -2, ttl=60) == -2
        done = client.txn(
            then=[txn.increment("sync", ttl=1), txn.ttl("sync"), txn.expire("sync", None), txn.ttl("sync")]
        )
        number, kept, _, removed = done.responses
        assert (number.value, kept.ttl > 1, removed.ttl) == (-1, True, None)
        assert client.find_ttl("sync") is None
        client.tasks.submit([Task(queue="q")], txn.txn(then=[txn.put("sync", ttl=60)]))
        assert client.find_ttl("sync") == b"sync"


@pytest.mark.parametrize("ttl", [0, -1, True, float("nan"), float("inf"), "soon", timedelta(0)])
def test_invalid_ttl_is_rejected_by_the_client(ttl: object) -> None:
    with pytest.raises(InvalidOption, match="ttl must be"):
        txn.put("k", ttl=ttl)


async def test_server_without_the_keys_service_gives_a_clear_error() -> None:
    server = rpc.make_server()
    (url,) = await server.start(["http://127.0.0.1:0"])
    try:
        async with Client(url) as client:
            for call in (client.put("k", ttl=1), client.increment("k"), client.txn(then=[txn.put("k", ttl=1)])):
                with pytest.raises(Unimplemented, match="need kvstore"):
                    await call
            assert await client.find_ttl("") is None
    finally:
        await server.stop(0)


def test_json_gateway_supports_ttls_and_increments(address: str) -> None:
    def post(path: str, **body: object) -> dict:
        try:
            with urllib.request.urlopen(f"http://{address}/v3/keys/{path}", json.dumps(body).encode()) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return json.load(error)

    assert "ttl_ms must be" in post("put", key="anNvbg==", value="LTE=")["message"]
    assert "has no field 'ttl'" in post("put", key="anNvbg==", value="LTE=", ttl=5)["message"]
    post("put", key="anNvbg==", value="LTE=", ttl_ms=60_000)
    assert post("increment", key="anNvbg==")["value"] == "0"
    assert 0 < int(post("ttl", key="anNvbg==")["ttl_ms"]) <= 60_000


@pytest.mark.slow
def test_kvctl_supports_ttls_and_increments(address: str, tmp_path: Path) -> None:
    def kvctl(*arguments: str, stdin: bytes = b""):
        return run("kvctl", "--endpoints", address, *arguments, stdin=stdin)

    assert kvctl("put", "ctl/a", "5", "--ttl", "1h").ok() == b"OK\n"
    assert 3500 < float(kvctl("ttl", "ctl/a").ok()) <= 3600
    assert "'ctl/a' would be below" in kvctl("increment", "ctl/a", "--by", "-6", "--minimum", "0").error
    assert "TTLs are not exported" in kvctl("export", "--prefix", "ctl/", str(tmp_path / "keys")).error
    done = kvctl("txn", stdin=b"\nincrement ctl/a --by -2\nexpire ctl/a --persist\nttl ctl/a\n")
    assert done.ok() == b"SUCCESS\n\n3\n\nOK\n\nno TTL\n"
    assert kvctl("expire", "ctl/none", "5s").code == 1


async def test_expiry_batches_shrink_under_writes_but_keep_up_with_new_ttls(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url, retry_writes=False) as client:
        server = member.server
        expiry = KeyExpiry(server.replica, lambda: True)
        await client.txn(then=[txn.put(f"key/{number}", ttl=86_400) for number in range(7)])
        assert expiry._next_limit() == BUSY_KEYS + 7
        await expiry._propose(KeysExpiry())
        server.clock += 1
        assert expiry._next_limit() == IDLE_KEYS
        await expiry._propose(KeysExpiry())
        await client.put("other")
        assert expiry._next_limit() == BUSY_KEYS


async def test_sizes_leave_out_expired_keys_that_are_not_deleted_yet(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url, retry_writes=False) as client:
        await client.txn(then=[txn.put("a/expired", ttl=10), txn.put("a/kept", "v")])
        member.server.clock += 20
        await client.put("b")
        assert member.server.store.get_latest(b"a/expired") is not None
        assert [(folder.name, folder.size) async for folder in client.sizes()] == [(b"a/", 7), (b"b", 1)]


async def test_leader_removes_cancelled_ttls_and_a_backlog_of_expired_keys(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url, retry_writes=False) as client:
        server = member.server
        store = member.server.store
        await asyncio.gather(*[client.put(f"short/{number}", ttl=10) for number in range(200)])
        await client.txn(then=[txn.put(key, ttl=86_400) for key in ("deleted", "kept", "replaced")])
        await client.txn(then=[txn.delete("deleted"), txn.put("replaced")])
        expiry = KeyExpiry(server.replica, lambda: True)
        await expiry.sweep()
        server.clock += 10.5
        running = asyncio.create_task(expiry.run())
        await until(lambda: store.scan(*ttl_rows(b"", None)).keys(2) == [b"xkept"])
        running.cancel()
        assert store.scan(*schema.latest_rows(b"", None)).keys(9) == [b"lkept", b"lreplaced"]
        assert len(store.scan(schema.DEADLINE, schema.after(schema.DEADLINE)).keys(9)) == 1


def test_topics_are_listed_in_pages(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def page(after: bytes) -> tuple[list[bytes], bool]:
        body = json.dumps({"after": b64encode(after).decode()}).encode()
        with urllib.request.urlopen(f"http://{address}/v3/keys/topics", body) as response:
            found = json.load(response)
        return [b64decode(name) for name in found["names"]], found.get("more", False)

    monkeypatch.setattr("kvstore.store.services.keys.TOPICS_MAX", 2)
    keys = ("/nameless", "a.b/", "a/1", "a/2", "a0/1", "a:ids/7", "b", "b/1")
    with SyncClient(address) as client:
        client.txn(then=[txn.put(f"kvstore/topics/{key}", "") for key in keys])
    assert [page(b""), page(b"a")] == [([b"a.b", b"a"], True), ([b"a0", b"b"], False)]

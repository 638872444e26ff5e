"""Tests the log of slow and denied requests, and the keys that the client adds to a denial."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from kvstore.auth.settings import AuthSettings
from kvstore.client import Client, txn
from kvstore.client.errors import ClientError, PermissionDenied
from kvstore.common.accesses import Access
from kvstore.errors import KvError
from kvstore.kvctl.failures import explain
from kvstore.operations.load.request_log import LINES_MAX, PERIOD_SECONDS, USER_LINES_MAX, RequestLog
from kvstore.pb.command_pb2 import RequestBatch
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.pb.v3lock_pb2 import LockRequest
from kvstore.rpc.server.origin import LocalCall, Origin
from kvstore.settings.config import resolve
from kvstore.store.state.command import FORMAT
from raft.types import EntryKind
from tests.kvstore.store.live import Live, LiveMember, drop_entries
from tests.support.waiting import until

Logs = list[dict[str, Any]]
ALWAYS = 1e-9
DENIED = "etcdserver: permission denied"
SECRET = "the secret value"


@pytest.fixture
def logs() -> Iterator[Logs]:
    with capture_logs() as logs:
        yield logs
    assert SECRET not in str(logs)
    assert "could not describe" not in str(logs)


def lines(logs: Logs, message: str, *fields: str) -> list[tuple[Any, ...]]:
    return [tuple(line.get(field) for field in fields) for line in logs if line["event"] == message]


@pytest.fixture
def unlimited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.operations.load.request_log.PERIOD_SECONDS", 0)


@pytest.fixture
async def member(tmp_path: Path, logs: Logs, unlimited: None) -> AsyncIterator[LiveMember]:
    """A member for which everything is slow. The user ann may write ann/ and read shared/."""
    slow = {"warning_unary_request_duration": ALWAYS, "warning_apply_duration": ALWAYS}
    async with Live(tmp_path, 1, auth=AuthSettings(bcrypt_cost=4), **slow) as live:
        async with Client(live.running[0].url) as root:
            await root.auth.role_add("ann")
            await root.auth.role_grant_permission("ann", "readwrite", "ann/", prefix=True)
            await root.auth.role_grant_permission("ann", "read", "shared/", prefix=True)
            for name in ("root", "ann"):
                await root.auth.user_add(name, SECRET)
                await root.auth.user_grant_role(name, name)
            await root.auth.enable()
        yield live.running[0]


@pytest.fixture
async def ann(member: LiveMember) -> AsyncIterator[Client]:
    async with Client(member.url, user="ann", password=SECRET) as ann:
        yield ann


async def test_slow_requests_are_logged_with_their_callers_and_keys(ann: Client, logs: Logs) -> None:
    await ann.put("ann/a", SECRET * 100)
    await ann.txn(then=[txn.get("ann/b")])  # a long read

    slow = lines(logs, "slow request", "method", "user", "key")
    assert ("etcdserverpb.Auth/Authenticate", "", "") in slow
    assert ("etcdserverpb.KV/Put", "ann", "ann/a") in slow
    await until(lambda: lines(logs, "slow request", "key").count(("ann/b",)) == 2, "before and in the long reads' lane")
    for key, address, size, took in lines(logs, "slow request", "key", "address", "size", "took"):
        assert address.startswith("127.0.0.1:")
        assert (size > 1600) == (key == "ann/a")
        assert took >= 0
    assert ({"put": 1}, "ann", "ann/a") in lines(logs, "slow apply", "ops", "user", "key")


async def test_each_slow_call_of_a_batch_is_logged(member: LiveMember, ann: Client, logs: Logs) -> None:
    await ann.put("ann/a", "")
    origin = Origin({"token": ann._pool.credentials.token})
    calls = [LocalCall(PutRequest(key=key).SerializeToString(), origin) for key in (b"ann/costly", b"ann/cheap")]
    member.server.waiting_room.lanes["/etcdserverpb.KV/Put"].enter(calls)
    await until(lambda: ("ann/cheap",) in lines(logs, "slow request", "key"), "the last put is logged")
    assert ("ann/costly",) in lines(logs, "slow request", "key")


async def test_call_that_has_hung_for_so_long_that_it_lost_its_place_is_logged(member: LiveMember, logs: Logs) -> None:
    window = member.server.waiting_room.lane("/etcdserverpb.KV/DeleteRange").window
    call = LocalCall(DeleteRangeRequest(key=b"hung").SerializeToString(), Origin()).holding(window.enter(1, 1, now=0))
    window.reclaim(before=1)
    call.leave_place()
    assert ("hung",) in lines(logs, "slow request", "key")


def test_slow_apply_of_several_requests_blames_none_of_them(logs: Logs) -> None:
    costly = {"user": "ann", "delete_range": {"key": b"a", "range_end": b"z"}}
    cheap = {"user": "bob", "put": {"key": b"bob/a", "value": SECRET.encode()}}
    batches = [RequestBatch(format=FORMAT, requests=requests) for requests in ([costly], [cheap, cheap])]
    entries = [Mock(kind=EntryKind.COMMAND, index=7, data=batch.SerializeToString()) for batch in batches]
    RequestLog(Mock(), lambda: 0).slow_apply(entries, 1)
    assert lines(logs, "slow apply", "ops", "user", "key") == [({"delete_range": 1, "put": 2}, None, None)]


async def test_slow_request_keeps_its_address_after_its_client_has_gone(tmp_path: Path, logs: Logs, unlimited) -> None:
    async with Live(tmp_path, 3, warning_unary_request_duration=ALWAYS) as live:
        leader = await live.leader(healthy=False)
        async with Client(leader.url) as client:
            await client.put("first", "")
            restore = drop_entries(leader)
            putting = asyncio.create_task(client.put("stuck", SECRET))
            await until(lambda: leader.server.waiting_room.lanes["/etcdserverpb.KV/Put"].window.used, "the put works")
            putting.cancel()
        await until(lambda: not leader._rpc._shared.sessions, "the connection is closed")
        restore()
        await until(lambda: ("stuck",) in lines(logs, "slow request", "key"), "the put is logged")
    assert dict(lines(logs, "slow request", "key", "address"))["stuck"].startswith("127.0.0.1:")


async def test_wait_for_a_turn_is_logged(tmp_path: Path, logs: Logs, unlimited) -> None:
    async with Live(tmp_path, 1, warning_unary_request_duration=ALWAYS) as live, Client(live.running[0].url) as client:
        room = live.running[0].server.waiting_room
        place = room.lane("/etcdserverpb.KV/Range").window.enter(1, 10**9, now=room.host.clocks.now() + 3600)
        getting = asyncio.create_task(client.get("a"))
        await until(room.lines, "the get waits")
        place.leave()
        await getting
    assert [key for key, waited in lines(logs, "slow request", "key", "waited") if waited is not None] == ["a"]


async def test_requests_within_the_limits_are_not_logged(tmp_path: Path, logs: Logs) -> None:
    never = {"warning_unary_request_duration": 3600, "warning_apply_duration": 3600}
    async with Live(tmp_path, 1, **never) as live, Client(live.running[0].url) as client:
        await client.put("a", SECRET)
        await client.txn(then=[txn.get("a")])
    assert lines(logs, "slow request") == lines(logs, "slow apply") == []


async def watch(client: Client) -> None:
    async with client.watch("bob/", prefix=True) as events:
        async for _ in events:
            pass


async def test_denials_are_logged_and_name_their_keys(ann: Client, logs: Logs) -> None:
    mixed = [txn.get("shared/a"), txn.put("ann/a", SECRET), txn.put("shared/b", SECRET), txn.put("ann/b", "")]
    cases = [
        (ann.put("bob/a", SECRET), "KV/Put", "bob/a", " (key: bob/a)"),
        (ann.get("bob/\x1b"), "KV/Range", r"bob/\x1b", r" (key: bob/\x1b)"),
        (ann.delete("a", "c"), "KV/DeleteRange", "[a, c)", " (key: [a, c))"),
        (ann.txn(then=mixed), "KV/Txn", "shared/b", " (keys: shared/a, ann/a, shared/b, ...)"),
        (watch(ann), "Watch/Watch", "bob/*", " (key: bob/*)"),
        (ann.auth.user_add("eve", SECRET), "Auth/UserAdd", "", ""),
    ]
    for call, method, key, named in cases:
        before = len(logs)
        with pytest.raises(ClientError) as caught:
            await call
        error = caught.value
        assert error.message.endswith(DENIED)
        assert str(error) == str(pickle.loads(pickle.dumps(error))) == error.message + named
        assert str(explain(error)).startswith(str(error))
        assert lines(logs[before:], "permission denied", "method", "user", "key") == [
            (f"etcdserverpb.{method}", "ann", key)
        ]


async def test_each_denied_put_of_a_batch_is_logged(ann: Client, logs: Logs) -> None:
    await ann.put("ann/a", "")
    errors = await asyncio.gather(*[ann.put(f"bob/{number}", SECRET) for number in range(4)], return_exceptions=True)
    assert list(map(str, errors)) == [f"{DENIED} (key: bob/{number})" for number in range(4)]
    assert sorted(lines(logs, "permission denied", "key")) == [(f"bob/{number}",) for number in range(4)]


async def test_denials_of_the_json_gateway_are_logged_once(member: LiveMember, ann: Client, logs: Logs) -> None:
    lease = await ann.lease_grant(600)
    origin = Origin({"token": ann._pool.credentials.token}, peer="ipv4:127.0.0.1:7")
    requests = {
        "etcdserverpb.KV/Put": PutRequest(key=b"bob/a"),
        "v3lockpb.Lock/Lock": LockRequest(name=b"bob", lease=lease.id),  # the member makes inner calls for it
    }
    for method, request in requests.items():
        with pytest.raises(KvError, match=DENIED):
            await member._rpc.local.call(f"/{method}", request.SerializeToString(), origin)
    assert lines(logs, "permission denied", "method", "user", "address", "key") == [
        ("etcdserverpb.KV/Put", "ann", "127.0.0.1:7", "bob/a"),
        ("v3lockpb.Lock/Lock", "ann", "127.0.0.1:7", "bob/*"),
    ]


async def test_denial_reveals_no_key_that_the_caller_has_not_named(member: LiveMember, ann: Client) -> None:
    lease = await ann.lease_grant(600)
    async with Client(member.url, user="root", password=SECRET) as root:
        await root.put("hidden", "", lease=lease.id)
    with pytest.raises(PermissionDenied, match=f"^{DENIED}$"):
        await ann.lease_revoke(lease.id)


async def test_callers_without_a_user_are_limited_by_their_hosts(logs: Logs) -> None:
    log = RequestLog(Mock(identify=lambda _: Mock(user="")), lambda: 0)
    for peer in [*(f"ipv4:127.0.0.1:{port}" for port in range(100)), "ipv4:127.0.0.2:1"]:
        log.slow_call("/etcdserverpb.KV/Put", LocalCall(b"", Origin(peer=peer)), 1, has_waited=False)
    assert lines(logs, "slow request", "address")[USER_LINES_MAX:] == [("127.0.0.2:1",)]


async def test_caller_that_cannot_be_identified_does_not_fail_apply() -> None:
    log = RequestLog(Mock(identify=Mock(side_effect=RuntimeError)), lambda: 0)
    with capture_logs() as logs:
        for _ in range(100):
            log.slow_call("/etcdserverpb.KV/Put", LocalCall(b"", Origin()), 1, has_waited=False)
    assert lines(logs, "slow request", "user") == [("",)] * USER_LINES_MAX


async def test_flood_of_one_user_neither_fills_the_log_nor_hides_others(logs: Logs) -> None:
    now = 0.0
    log = RequestLog(Mock(identify=lambda call: Mock(user=call.text("token"))), lambda: now)

    def deny(*users: str) -> list[tuple[Any, ...]]:
        logs.clear()
        for user in users:
            log.denied("/etcdserverpb.KV/Put", LocalCall(b"", Origin({"token": user})), b"malformed")
        return lines(logs, "permission denied", "user", "skipped")

    assert deny(*["ann"] * 100, "bob") == [("ann", 0)] * USER_LINES_MAX + [("bob", 100 - USER_LINES_MAX)]
    assert len(deny(*map(str, range(100)))) == LINES_MAX - USER_LINES_MAX - 1
    now += PERIOD_SECONDS
    assert deny("ann") == [("ann", 100 - (LINES_MAX - USER_LINES_MAX - 1))]


@pytest.mark.parametrize(
    ("low", "high", "text"),
    [(b"\0", None, "*"), (b"a", None, "[a, ...)"), (b"", b"b", "[, b)"), (b"\xff", b"\xff\xff", r"[\xff, \xff\xff)")],
)
def test_text_of_unusual_ranges(low: bytes, high: bytes | None, text: str) -> None:
    assert str(Access("read", low, high)) == text


@pytest.mark.parametrize("prefix", ["", "experimental-"])
def test_etcd_flags_set_the_limits(prefix: str) -> None:
    config = resolve({f"{prefix}warning-apply-duration": "2s", f"{prefix}warning-unary-request-duration": "0s"}, {})
    assert (config.warning_apply_duration, config.warning_unary_request_duration, config.notes) == (2, 0.3, ())

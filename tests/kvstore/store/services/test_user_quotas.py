"""Quotas on real members: through the Python client, gRPC, HTTP and kvctl."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc.aio
import pytest

from kvstore.client import Client, PrefixQuota, SyncClient, errors
from kvstore.client.calls import endpoints
from kvstore.embedded import Member
from kvstore.errors import quota_exceeded, retry_after
from kvstore.kvctl.main import build
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc, v3lock_pb2, v3lock_pb2_grpc
from kvstore.rpc.server import rate_limits
from kvstore.rpc.server.session import ServerSession
from kvstore.store.access.user_quotas import UNCOUNTED_STREAMS
from kvstore.store.services import lease as lease_service
from kvstore.store.state import quota_commands
from tests.kvstore.store.live import Live, refused
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel
from tests.support.waiting import until
from tests.support.websocket import WebSocket


@pytest.fixture(params=["native", "grpcio"])
async def member(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[RunningMember]:
    """A member with the users root, ann and bob. Its clock is frozen, so rate limits never refill."""
    async with RunningMember(tmp_path, request.param) as member, Client(member.url) as client:
        for user in ("root", "ann", "bob"):
            await client.auth.user_add(user, "secret")
            await client.auth.role_add(user)
            await client.auth.user_grant_role(user, user)
            await client.auth.role_grant_permission(user, "readwrite", f"{user}/", prefix=True)
        await client.auth.enable()
        yield member


def client_of(member: RunningMember, user: str) -> Client:
    return Client(member.url, user=user, password="secret")


async def token_of(channel: Any, user: str) -> list[tuple[str, str]]:
    auth: Any = rpc_pb2_grpc.AuthStub(channel)
    return [("token", (await auth.Authenticate(pb.AuthenticateRequest(name=user, password="secret"))).token)]


async def test_rate_limited_user_is_refused_but_can_still_renew_leases(member: RunningMember) -> None:
    async with (
        client_of(member, "root") as root,
        client_of(member, "bob") as bob,
        grpc.aio.insecure_channel(member.url.removeprefix("http://")) as channel,
    ):
        kv: Any = rpc_pb2_grpc.KVStub(channel)
        leases: Any = rpc_pb2_grpc.LeaseStub(channel)
        ann = await token_of(channel, "ann")
        put = pb.PutRequest(key=b"ann/k")
        await root.set_user_quota("ann", max_requests_per_second=2)
        lease = (await leases.LeaseGrant(pb.LeaseGrantRequest(TTL=60), metadata=ann)).ID
        # A lock makes several inner requests, which count as one request.
        await v3lock_pb2_grpc.LockStub(channel).Lock(v3lock_pb2.LockRequest(name=b"ann/l", lease=lease), metadata=ann)

        error = await refused(kv.Put(put, metadata=ann))
        assert error.message.endswith('user "ann" may make 2 requests a second: retry after 500 ms')
        status = rpc_pb2_grpc.MaintenanceStub(channel).Status(pb.StatusRequest(), metadata=ann)
        assert retry_after((await refused(status)).message) == 1
        assert not (await root.get("ann/k")).count
        renewals = leases.LeaseKeepAlive(iter([pb.LeaseKeepAliveRequest(ID=lease)] * 5), metadata=ann)
        assert [renewal.TTL async for renewal in renewals] == [60] * 5
        for _ in range(5):
            await bob.put("bob/k", "v")
        assert [(quota.user, quota.rate_limited) for quota in (await root.quotas()).users] == [("ann", 2)]

        assert await root.remove_user_quota("ann")
        await kv.Put(put, metadata=ann)
        assert member._rpc.limiter is None


async def test_health_checks_are_not_rate_limited(member: RunningMember) -> None:
    async with (
        client_of(member, "root") as root,
        grpc.aio.insecure_channel(member.url.removeprefix("http://")) as channel,
    ):
        ann = await token_of(channel, "ann")
        await root.set_user_quota("ann", max_requests_per_second=1)
        for _ in range(2):
            assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"", metadata=ann)
            assert await channel.unary_unary("/grpc.health.v1.Health/List")(b"", metadata=ann)
            assert await channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", metadata=ann).read()


async def test_watches_are_limited_across_streams(member: RunningMember) -> None:
    async with client_of(member, "root") as root, client_of(member, "ann") as one, client_of(member, "ann") as other:
        async with one.watch("ann/1"):  # this watch counts although it was opened before the quota was set
            await root.set_user_quota("*", max_watches=2)
            async with other.watch("ann/2"), root.watch("a"), root.watch("b"), root.watch("c"):
                with pytest.raises(errors.ClientError, match='user "ann" may have 2 open watches'):
                    await anext(await other.watch("ann/3").__aenter__())
                assert [quota.watches for quota in (await one.quotas()).users] == [2]
        await until(lambda: not member.server.replica.hub.watcher_count, "the end of the watches")
        async with other.watch("ann/3"), other.watch("ann/4"):
            assert member.server.replica.hub.watcher_count == 2


async def test_every_kind_of_stream_counts_as_a_watch(member: RunningMember) -> None:
    async with (
        client_of(member, "root") as root,
        client_of(member, "ann") as ann,
        client_of(member, "bob") as bob,
        grpc.aio.insecure_channel(member.url.removeprefix("http://")) as channel,
    ):
        await root.set_user_quota("*", max_watches=1)
        token = await token_of(channel, "ann")
        streams = {one.path for one in member.local.counts._all if one.kind != "unary"}
        only_for_root = {"/etcdserverpb.Maintenance/Snapshot", "/kvstore.v1.Peers/Backup"}
        async with aclosing(ann.follow("ann/")) as changes:
            await anext(changes)
            assert [quota.watches for quota in (await ann.quotas()).users] == [1]
            for method in streams - UNCOUNTED_STREAMS - only_for_root:
                # The key is the first field of every request type
                request = pb.RangeRequest(key=b"ann/").SerializeToString()
                error = await refused(channel.unary_stream(method)(request, metadata=token).read())
                assert error == quota_exceeded('user "ann" may have 1 open watches and streams'), method
            with pytest.raises(errors.QuotaExceeded):
                await anext(ann.follow("ann/"))
            with pytest.raises(errors.WatchCanceled, match="1 open watches and streams"):
                await anext(await ann.watch("ann/").__aenter__())
            assert await ann.lease_keep_alive_once((await ann.lease_grant(60)).id)
            async with aclosing(bob.follow("bob/")) as others:
                await anext(others)
        await until(lambda: not member.server.user_quotas._streams, "the end of the streams")


@pytest.mark.parametrize("join", [Client.consume, Client.subscribe])
async def test_consumer_waits_until_its_watch_quota_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, join: Any
) -> None:
    """This also covers workers, which use the same stream as the consumers of a group."""
    monkeypatch.setattr(endpoints, "QUOTA_RETRY_SECONDS", 0.01)
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, user="ann", password="secret") as client:
        # Without a user, each of the client's connections would have the quota to itself.
        for user in ("root", "ann"):
            await client.auth.user_add(user, "secret")
            await client.auth.user_grant_role(user, "root")
        await client.auth.enable()
        await client.set_user_quota("ann", max_watches=1)
        await client.publish("orders", "a cat")
        async with client.watch("takes the room"), join(client, "mail", topic="orders") as messages:
            receiving = asyncio.ensure_future(anext(aiter(messages)))
            await until(lambda: receiving.done() or caplog.text.count("1 open watches and streams") > 6)
            assert not receiving.done()
            await client.set_user_quota("ann", max_watches=4)
            assert "a cat" in repr(await receiving)


async def test_resuming_follow_stream_waits_until_its_watch_quota_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(endpoints, "QUOTA_RETRY_SECONDS", 0.01)
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        member = live.running[0]
        await client.set_user_quota("*", max_watches=1)
        async with aclosing(client.follow("key")) as changes:
            await anext(changes)
            await member.stop()
            await member.start()
            async with client.watch("takes the room"):
                receiving = asyncio.ensure_future(anext(changes))
                await until(lambda: receiving.done() or "1 open watches and streams" in caplog.text)
                assert not receiving.done()
                await client.put("key", "value")
            assert (await receiving).event.kv.value == b"value"


async def test_only_root_changes_quotas_and_users_see_their_own(member: RunningMember) -> None:
    async with client_of(member, "root") as root, client_of(member, "ann") as ann:
        for prefix in ("", "ann/", "ann/x/", "bob/"):
            await root.set_prefix_quota(prefix, max_keys=1)
        await root.set_user_quota("bob", max_watches=1)
        with pytest.raises(errors.PermissionDenied):
            await ann.remove_prefix_quota("ann/")
        await ann.put("ann/1", "v")
        with pytest.raises(errors.QuotaExceeded) as raised:
            await ann.put("ann/2", "v")
        assert not raised.value.outcome_unknown
        seen = await ann.quotas()
        assert ([quota.prefix for quota in seen.prefixes], seen.users) == ([b"ann/", b"ann/x/"], ())
        assert len((await root.quotas()).prefixes) == 4


async def test_flooding_connection_is_throttled_and_every_call_gets_a_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limits, "DELAYED_MAX", 10)
    monkeypatch.setattr(rate_limits, "DELAY_SECONDS_MAX", 0.01)
    async with RunningMember(tmp_path, "native") as member, Client(member.url) as quiet:
        await quiet.set_user_quota("*", max_requests_per_second=5)
        channel = make_channel(member.url)
        kv: Any = rpc_pb2_grpc.KVStub(channel)
        sessions: dict[ServerSession, None] = member._rpc._shared.sessions  # type: ignore[attr-defined]

        async def flood() -> list[Any]:
            return await asyncio.gather(*[kv.Put(pb.PutRequest(key=b"k")) for _ in range(200)], return_exceptions=True)

        assert sum(isinstance(answer, pb.PutResponse) for answer in await flood()) == 5
        assert [session._slow_until > 0 for session in sessions] == [False, True]
        again, _ = await asyncio.gather(flood(), quiet.put("quiet", "v"))
        assert all(dict(error.trailing_metadata())["grpc-retry-pushback-ms"] for error in again)
        await channel.close()


async def test_new_leader_finishes_counting_the_keys_of_a_prefix_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota_commands, "STEP_KEYS", 0)  # the first leader makes no progress
    async with Live(tmp_path, 3) as live, Client([one.url for one in live.running]) as client:
        await asyncio.gather(*[client.put(f"k/{number:02}", "v") for number in range(30)])
        assert (await client.set_prefix_quota("k/", max_keys=30)).counting
        first = await live.leader(healthy=False)
        term = first.server.replica.raft_term
        await first.stop()
        # Wait before changing STEP_KEYS. Otherwise the new leader could apply an old counting step with the new value,
        # and finish before its follower.
        await until(lambda: all(one.server.store.applied_term > term for one in live.running), "a new term")
        monkeypatch.setattr(quota_commands, "STEP_KEYS", 10)
        tables = [one.server.store.quotas for one in live.running]
        await until(lambda: all(b"k/" in one.prefixes and not one.prefixes[b"k/"].uncounted for one in tables), "count")
        assert (await client.quotas()).prefixes == (PrefixQuota(b"k/", 0, 30, 150, 30, counting=False),)


@pytest.fixture(scope="module")
def embedded() -> Iterator[Member]:
    with Member() as member:
        yield member


def test_http_sends_retry_after_only_for_a_rate_limit(embedded: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    def put() -> HTTPError:
        with (
            pytest.raises(HTTPError) as raised,
            urlopen(f"http://{embedded.address}/v3/kv/put", b'{"key": "aHR0cA=="}'),
        ):
            pass
        raised.value.close()
        return raised.value

    with SyncClient(embedded.address) as client:
        client.set_prefix_quota("http", max_bytes=1)
        assert (put().code, put().headers["retry-after"]) == (429, None)
        client.set_user_quota("*", max_requests_per_second=1)
        monkeypatch.setattr(rate_limits._Bucket, "take", lambda _, __, per_second, ___: per_second > 1)
        assert (put().code, put().headers["retry-after"]) == (429, "1")
        assert client.remove_user_quota("*"), "this call is never limited"
        client.remove_prefix_quota("http")


def test_gateway_streams_count_towards_the_watch_quota() -> None:
    with Member() as member, SyncClient(member.address) as client:
        client.auth.user_add("root", "secret")
        client.auth.role_add("root")
        client.auth.user_grant_role("root", "root")
        client.set_user_quota("root", max_watches=1)
        client.auth.enable()
        url = f"http://{member.address}/v3"
        (host, port) = member.address.split(":")
        with urlopen(f"{url}/auth/authenticate", b'{"name": "root", "password": "secret"}') as response:
            token = json.load(response)["token"]
        follow = Request(f"{url}/history/follow", b'{"key": "YQ=="}', {"Authorization": token})
        with urlopen(follow):
            with pytest.raises(HTTPError) as raised:
                urlopen(follow)
            with raised.value as refusal:
                assert (refusal.code, b"1 open watches and streams" in refusal.read()) == (429, True)
            with WebSocket(host, int(port), "/v3/tasks/work", ["Bearer", token]) as socket:
                socket.send('{"worker": 1}')
                assert "1 open watches and streams" in (socket.receive() or "")


def test_kvctl_sets_lists_and_removes_quotas_and_topic_limits(
    embedded: Member, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_ENDPOINTS", embedded.address)

    def kvctl(line: str) -> tuple[int, str]:
        code = build().main(line.split(), prog_name="kvctl", standalone_mode=False)
        sys.stdout.flush()
        return int(code or 0), "".join(capfd.readouterr())

    kvctl("put a/1 value")
    kvctl("quota set --prefix a/ --max-bytes 2kB")
    kvctl("quota set --prefix a/ --max-keys 1")
    kvctl("quota set --for-user * --max-watches 10")
    prefix, user = kvctl("quota list")[1].splitlines()
    assert prefix == 'prefix "a/": bytes 8 B of 2.0 kB (0%), keys 1 of 1 (100%)'
    assert user.startswith('user "*": requests a second unlimited, watches 0 of 10 (0%), rate limited ')
    assert json.loads(kvctl("quota list -w json")[1])["users"][0]["max_watches"] == 10
    assert 'prefix "a/" may hold 1 keys' in kvctl("put a/2 value")[1]
    for wrong in ("", "--prefix a --max-rate 1", "--for-user * --max-keys 1", "--prefix a --max-bytes 0.5"):
        assert kvctl(f"quota set {wrong}")[0] == 2
    assert kvctl("quota remove --prefix a/") == (0, 'removed the quota of prefix "a/"\n')
    assert kvctl("quota remove --prefix a/")[0] == 1
    assert kvctl("quota remove --for-user *")[0] == 0

    kvctl("topic limit clicks --max-age 1m --max-bytes 2kB")
    assert kvctl("topic limit") == (0, "clicks: age 60s, bytes 2.0 kB, messages unlimited\n")
    with urlopen(f"http://{embedded.address}/v3/quotas/set", b'{"topic": {"topic": "clicks", "max_bytes": 0}}'):
        assert json.loads(kvctl("topic limit clicks -w json")[1])[0]["max_bytes"] == 0
    for wrong in ("--max-age 1s", "clicks --max-age soon", "clicks --max-age 9999w", "clicks --max-bytes -1"):
        assert kvctl(f"topic limit {wrong}")[0]
    kvctl("topic limit clicks --max-age 0")
    assert kvctl("topic limit") == (0, "")


async def test_each_user_has_a_share_beyond_the_limit_of_leases(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_service, "LEASES_MAX", 3)
    async with client_of(member, "ann") as ann, client_of(member, "bob") as bob:
        granted = [await bob.lease_grant(60) for _ in range(4)]
        with pytest.raises(errors.QuotaExceeded, match='limit of 3 leases has been reached, and user "bob" has 1 more'):
            await bob.lease_grant(60)
        await ann.lease_grant(60)
        await bob.lease_revoke(granted[-1].id)
        outcomes = await asyncio.gather(bob.lease_grant(60), bob.lease_grant(60), return_exceptions=True)
        assert [isinstance(one, errors.QuotaExceeded) for one in outcomes].count(True) == 1

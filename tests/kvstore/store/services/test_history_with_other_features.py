"""Tests how history and watches interact with TTLs, topics and compaction on a real member."""

import asyncio
import json
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing

import grpc.aio
import pytest

from kvstore.client import Client
from kvstore.client.calls import Stream
from kvstore.client.errors import Unavailable
from kvstore.client.history import follow_lists
from kvstore.client.logs import warn
from kvstore.embedded import Member
from kvstore.pb import history_pb2, rpc_pb2
from kvstore.pb.rpc_pb2_grpc import WatchStub
from kvstore.store.state.mvcc.reads.range_stream import range_stream
from tests.kvstore.kvctl.processes import Outcome, run
from tests.support.waiting import until


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.fixture
async def client(address: str) -> AsyncIterator[Client]:
    async with Client(address) as made:
        yield made


async def history(address: str, *arguments: str) -> Outcome:
    return await asyncio.to_thread(run, "kvctl", "--endpoints", address, "history", *arguments)


async def compact(client: Client) -> int:
    await client.put("busy", "1")
    revision = (await client.put("busy", "2")).header.revision
    await client.compact(revision)
    return revision


@pytest.mark.slow
async def test_ttls_and_expiry_flags_are_sent_to_kvstore_clients_but_not_to_etcd_clients(
    client: Client, address: str
) -> None:
    async with client.watch("token") as watch:
        first = (await client.put("token", "v", ttl=60)).header.revision
        await client.expire("token", 0.001)
        events = watch.events()
        live = [await anext(events), await anext(events)]
    assert [(one.type, one.expired, one.ttl) for one in live] == [("PUT", False, 60), ("DELETE", True, 0.001)]
    async with client.watch("token", start_revision=first) as watch:
        assert list((await anext(watch)).events) == live
    put, delete = map(json.loads, (await history(address, "token", "-w", "json")).ok().splitlines())
    assert (put["ttl"], put["ttl_changes"][0]["ttl"], delete["expired"]) == (60, 0.001, True)
    async with grpc.aio.insecure_channel(address) as channel:
        create = rpc_pb2.WatchCreateRequest(key=b"token", start_revision=first)
        call = WatchStub(channel).Watch([rpc_pb2.WatchRequest(create_request=create)])
        await call.read()
        assert {field.name for one in (await call.read()).events for field, _ in one.ListFields()} == {"type", "kv"}


async def test_consumer_group_can_distinguish_an_expiry_from_a_delete(client: Client) -> None:
    async with client.consume("sessions", "session") as messages:
        await client.put("session", "v", ttl=0.001)
        async for message in messages:
            await messages.done(message)
            if message.change.event.type == "DELETE":
                break
    assert message.change.event.expired


@pytest.mark.slow
async def test_restore_and_replay_keep_ttls_and_leave_internal_keys_unchanged(client, address, tmp_path) -> None:
    await client.put("logins/put", "good", ttl=3600)
    await client.put("logins/expire", "good")
    await client.expire("logins/expire", 600)
    await client.put("logins/persist", "good", ttl=60)
    await client.expire("logins/persist", None)
    point = f"rev{(await client.publish('payments', '10', key='ann')).revision}"
    await client.publish("payments", "20", key="ann")
    await client.append("stream", "opened")
    await client.delete("logins/", prefix=True)
    own = (await client.get("kvstore/", prefix=True)).kvs

    restored = await history(address, "restore", "", "--prefix", "--at", point, "--yes")
    assert "messages, offsets or stream versions: 2" in restored.error
    assert (await client.get("kvstore/", prefix=True)).kvs == own
    assert 60 < await client.ttl("logins/expire") <= 600 < await client.ttl("logins/put") <= 3600
    assert ((await client.get("logins/persist")).value, await client.ttl("logins/persist")) == (b"good", None)

    (await history(address, "replay", str(tmp_path / "keys"), "--at", point)).ok()
    with closing(sqlite3.connect(tmp_path / "keys")) as database:
        assert dict(database.execute("SELECT * FROM ttls")) == {b"logins/put": 3600, b"logins/expire": 600}


async def test_idle_watch_and_follow_streams_advance_past_a_compaction(client: Client) -> None:
    request = history_pb2.FollowRequest(key=b"quiet")
    async with client.watch("quiet") as watch, aclosing(follow_lists(client._calls, request, 10, warn)) as lists:
        await anext(lists)
        following = asyncio.ensure_future(anext(lists))
        revision = await compact(client)
        await until(lambda: min(watch.next_revision, request.from_revision) > revision)
        await client.put("quiet", "new")
        assert (await anext(watch)).events == ((await following)[0].event,)


async def test_paused_watch_resumes_past_a_compaction(client: Client, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.client.watch.BUFFERED_EVENTS_MAX", 1)
    async with client.watch("slow") as watch:
        await client.put("slow", "1")
        await until(lambda: watch.paused)
        await compact(client)
        await client.put("slow", "2")
        assert [(await anext(watch)).events[0].kv.value for _ in range(2)] == [b"1", b"2"]


async def test_an_observer_does_not_repeat_the_leader_after_a_compaction(client: Client) -> None:
    async with client.election("boss") as election, aclosing(election.observe()) as leaders:
        await election.campaign("first")
        await anext(leaders)
        revision = await compact(client)
        following = asyncio.ensure_future(anext(leaders))
        await until(lambda: following.done() or any(w.next_revision > revision for w in client._watches._watches))
        await election.proclaim("second")
        assert (await following).value == b"second"


async def test_get_stream_resumes_at_a_compacted_revision(client: Client, monkeypatch) -> None:
    for name in "abc":
        await client.put(f"range/{name}", name)

    async def breaking(stream: Stream, timeout: float):
        monkeypatch.undo()
        async for message in stream.messages(timeout):
            del message.range_response.kvs[1:]
            yield message
        await client.put("range/b", "later")
        await compact(client)
        raise Unavailable("the member has stopped")

    monkeypatch.setattr(Stream, "messages", breaking)
    assert [kv.value async for kv in client.get_stream("range/", prefix=True)] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("limit", [0, 2])
async def test_get_stream_survives_a_compaction_between_two_chunks(client: Client, monkeypatch, limit: int) -> None:
    for name in "abc":
        await client.put(f"chunks/{name}", name)
    is_compacted = threading.Event()

    async def pausing(*arguments):
        async for chunk in range_stream(*arguments):
            yield chunk
            await until(is_compacted.is_set)

    monkeypatch.setattr("kvstore.store.state.mvcc.reads.range_stream.FIRST_KEYS", 1)
    monkeypatch.setattr("kvstore.store.services.range_stream.range_stream", pausing)
    stream = client.get_stream("chunks/", prefix=True, limit=limit)
    assert (await anext(stream)).value == b"a"
    await client.put("chunks/b", "later")
    await compact(client)
    is_compacted.set()
    assert [kv.value async for kv in stream] == ([b"b"] if limit else [b"b", b"c"])

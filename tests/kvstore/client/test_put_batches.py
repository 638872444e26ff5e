"""Concurrent messages share a call of Keys.PutMany, but each behaves as if it had been sent alone."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import errors as table
from kvstore.client import Client, errors
from kvstore.client.calls import hedge
from kvstore.errors import Code
from kvstore.pb.keys_pb2 import PutManyRequest
from kvstore.pb.keys_pb2_grpc import KeysServicer, KeysStub, add_KeysServicer_to_server
from tests.kvstore.client.fake import Script, die, hang
from tests.kvstore.client.keyed_member import LEADER_CHANGED, Member, connect
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel
from tests.support.waiting import until

PUT = "/etcdserverpb.KV/Put"
PUT_MANY = "/kvstore.v1.Keys/PutMany"


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path) as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    async with Client(member.url, timeout=60) as client:
        await client.put("first", "learns that the cluster supports idempotency keys")
        yield client


def started(member: RunningMember, path: str) -> int:
    return next(counts.started for counts in member.local.counts.served() if counts.path == path)


async def publish_all(client: Client, values: list[bytes], **options: Any) -> list[int]:
    return [one.revision for one in await asyncio.gather(*[client.publish("t", one, **options) for one in values])]


async def stored(client: Client) -> dict[int, bytes]:
    return {one.revision: one.event.kv.value async for one in client.history("kvstore/topics/t/")}


async def test_concurrent_messages_share_calls_and_have_their_own_revisions(
    member: RunningMember, client: Client
) -> None:
    values = [b"%d" % number for number in range(150)] + [b"", bytes(5000)]
    revisions = await publish_all(client, values)
    assert await stored(client) == dict(zip(revisions, values, strict=True))
    assert (started(member, PUT_MANY), started(member, PUT)) == (2, 1 + len(values))


async def test_lone_messages_and_messages_with_a_key_are_not_batched(member: RunningMember, client: Client) -> None:
    await publish_all(client, [b"a"])
    await publish_all(client, [b"b"])
    await publish_all(client, [b"c"] * 3, key="k")
    assert started(member, PUT_MANY) == 0


async def test_message_whose_response_is_lost_is_retried_alone_and_stored_once(
    member: RunningMember, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliver = member.server.results
    lost = []

    def lose(results: Any) -> None:
        count = min(4 - len(lost), len(results))
        lost.extend(results[:count])
        deliver([(sequence, table.TIMEOUT) for sequence, _ in results[:count]] + results[count:])

    monkeypatch.setattr(member.server, "results", lose)
    values = [b"a", b"", b"c", b"d", b"e"]
    revisions = await publish_all(client, values)
    assert await stored(client) == dict(zip(revisions, values, strict=True))
    assert (started(member, PUT_MANY), member.server.receipts.repeats) == (1, 4)


async def test_denied_message_does_not_affect_its_batch(member: RunningMember, client: Client) -> None:
    for user in ("root", "ann"):
        await client.auth.user_add(user, "secret")
        await client.auth.role_add(user)
        await client.auth.user_grant_role(user, user)
    await client.auth.role_grant_permission("ann", "readwrite", "kvstore/topics/t/", prefix=True)
    await client.auth.enable()
    async with Client(member.url, user="ann", password="secret", timeout=60) as ann:
        await ann.publish("t", "first")
        calls = [ann.publish(topic, "m") for topic in ("t", "t", "other", "t")]
        results = await asyncio.gather(*calls, return_exceptions=True)
        denied = results.pop(2)
        assert isinstance(denied, errors.PermissionDenied)
        assert not denied.outcome_unknown
        assert {one.revision for one in results} < set(await stored(ann))  # type: ignore[union-attr]
    assert started(member, PUT_MANY) == 1


async def test_cancelled_message_does_not_affect_its_batch(client: Client) -> None:
    calls = [asyncio.create_task(client.publish("t", value)) for value in "abc"]
    await asyncio.sleep(0)
    calls[1].cancel()
    revision = (await calls[2]).revision
    assert (await stored(client))[revision] == b"c"
    await calls[0]


async def test_closing_the_client_fails_a_batch_that_is_not_sent_yet(client: Client) -> None:
    calls = [asyncio.create_task(client.publish("t", value)) for value in "abc"]
    await asyncio.sleep(0)
    await client.close()
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(error, errors.Unavailable)


async def test_member_with_rate_limits_gets_each_message_alone(member: RunningMember, client: Client) -> None:
    member._rpc.limiter = limiter = Unlimited()  # type: ignore[assignment]
    for _ in range(2):
        await publish_all(client, [b"m"] * 3)
    assert (limiter.methods.count(PUT_MANY), limiter.methods.count(PUT)) == (1, 6)


class Unlimited:
    """A rate limiter that admits every call, and records its method."""

    def __init__(self) -> None:
        self.methods: list[str] = []

    def admit(self, method: str, calls: list[Any]) -> list[Any]:
        self.methods += [method] * len(calls)
        return calls

    async def admit_or_raise(self, method: str, *_: Any) -> None:
        self.methods.append(method)


@pytest.mark.parametrize(("keys", "values"), [(0, 0), (2, 1), (101, 101)])
async def test_lists_of_a_wrong_length_are_refused(member: RunningMember, keys: int, values: int) -> None:
    request = PutManyRequest(keys=[b"k"] * keys, values=[b"v"] * values, idempotency_keys=[""] * keys)
    async with make_channel(member.url) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await KeysStub(channel).PutMany(request)  # type: ignore[misc]
    assert caught.value.code().value[0] == Code.INVALID_ARGUMENT


async def test_header_is_not_older_than_the_puts(member: RunningMember) -> None:
    request = PutManyRequest(keys=[b"a", b"b"], values=[b"v"] * 2, idempotency_keys=[""] * 2)
    async with make_channel(member.url) as channel:
        response = await KeysStub(channel).PutMany(request)  # type: ignore[misc]
    assert response.header.revision >= max(response.revisions) > 0


class BatchingMember(Member, KeysServicer):
    """A fake member that runs `script` for batches, and accepts single puts."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        self.features.max_request_bytes = 1 << 20
        self.batches: list[PutManyRequest] = []
        self._batch_script = script
        add_KeysServicer_to_server(self, self.server)

    async def PutMany(self, request: Any, context: Any) -> Any:
        self.batches.append(request)
        return await self._batch_script(self, request, context)


@pytest.mark.parametrize("script", [die, LEADER_CHANGED, hang], ids=["killed", "leader changed", "paused"])
async def test_messages_of_a_failed_batch_are_retried_with_their_idempotency_keys(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 60)  # so that the first message does not move on to `second`
    async with BatchingMember(script) as first, Member() as second, connect(first, second, timeout=300) as client:
        await client.publish("t", "first")
        if script is hang:
            monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
        await publish_all(client, [b"a", b"b", b"c"])
        await until(lambda: first.batches, "the batch")
        [batch] = first.batches
        retried = {key: put.value for one in (first, second) for key, put in zip(one.keys, one.arrived, strict=True)}
        assert [retried[key] for key in batch.idempotency_keys] == batch.values == [b"b", b"c"]


async def test_server_without_put_many_gets_each_message_alone() -> None:
    async with Member() as old, connect(old) as client:
        old.features.max_request_bytes = 1 << 20
        await client.publish("t", "first")
        await publish_all(client, [b"a", b"b", b"c"])
        assert client._calls._pool.preferred.batches_from
        assert sorted(put.value for put in old.arrived) == [b"a", b"b", b"c", b"first"]
        assert len(set(old.keys)) == 4

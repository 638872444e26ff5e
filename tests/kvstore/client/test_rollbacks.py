"""A client relies only on the feature level that its current connection has reported."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import pytest

from kvstore.client import Client, txn
from kvstore.client.calls.idempotency import NO_LIMITS
from kvstore.client.calls.needed_levels import needed_level
from kvstore.client.errors import UpgradeRequired
from kvstore.common import levels
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysPutRequest, KeysTxnRequest
from kvstore.pb.quota_pb2 import SetQuotaRequest
from tests.kvstore.client.fake import Script, answer, die
from tests.kvstore.client.keyed_member import LEADER_CHANGED, Member, connect
from tests.support.waiting import until

OLD = levels.EVENTS - 1
both_channels = pytest.mark.parametrize("make_channel", [None, grpc.aio.insecure_channel], ids=["native", "grpcio"])


async def completed(member: Any, request: Any, context: Any) -> Any:
    if isinstance(request, pb.TaskCompleteRequest):
        return pb.TaskCompleteResponse(completed=True)
    return await answer(member, request, context)


def member_at(level: int, *scripts: Script) -> Member:
    member = Member(*scripts, completed)
    member.features.level = level
    member.features.max_txn_ops = 128
    return member


@asynccontextmanager
async def rolled_back(member: Member) -> AsyncIterator[Member]:
    """Replace a member by an older one at its address."""
    await member.server.stop(None)
    older = member_at(OLD)
    older.server.add_insecure_port(member.url)
    async with older:
        yield older


async def complete_batch(client: Client) -> None:
    await client.tasks.complete("a", 1, acks=[("b", 2)])


@both_channels
async def test_level_is_forgotten_when_a_read_reconnects(make_channel: Callable[[str], Any] | None) -> None:
    async with member_at(levels.EVENTS) as member, connect(member, make_channel=make_channel) as client:
        await complete_batch(client)
        await complete_batch(client)
        assert member.queries == 1
        async with rolled_back(member) as older:
            await client.get("k")
            assert (client._calls.is_at_level(levels.EVENTS), client._calls.limits) == (False, NO_LIMITS)
            with pytest.raises(UpgradeRequired, match="batches") as refusal:
                await complete_batch(client)
            assert not refusal.value.outcome_unknown
            await client.put("k", "v")
            assert len(older.arrived) == 2


async def test_level_is_forgotten_when_the_channel_reconnects_by_itself() -> None:
    async with member_at(levels.EVENTS) as member, connect(member) as client:
        await complete_batch(client)
        endpoint = client._pool.preferred
        async with rolled_back(member):
            await until(lambda: not endpoint.is_connected)
            await endpoint.channel.channel_ready()
            assert not await client._calls.has_level(levels.EVENTS, timeout=None)


@both_channels
@pytest.mark.parametrize("retry_writes", [True, False])
async def test_retry_is_not_sent_to_a_cluster_that_was_rolled_back(make_channel: Any, retry_writes: bool) -> None:
    async with (
        member_at(levels.EVENTS, die) as member,
        connect(member, make_channel=make_channel, retry_writes=retry_writes) as client,
    ):
        completing = asyncio.create_task(complete_batch(client))
        await member.arrival.wait()
        async with rolled_back(member) as older:
            with pytest.raises(UpgradeRequired) as refusal:
                await completing
            assert refusal.value.outcome_unknown
            assert not older.arrived


async def test_level_of_one_endpoint_does_not_hold_for_another() -> None:
    async with member_at(levels.EVENTS, die) as member, member_at(OLD) as older, connect(member, older) as client:
        await client._pool.endpoints[1].dial(30)
        with pytest.raises(UpgradeRequired):
            await complete_batch(client)
        assert not older.arrived


async def test_level_is_queried_again_after_an_outage_behind_a_proxy() -> None:
    async def roll_back(member: Any, request: Any, context: Any) -> None:
        member.features.level = OLD
        await LEADER_CHANGED(member, request, context)

    async with member_at(levels.EVENTS, roll_back) as member, connect(member) as client:
        with pytest.raises(UpgradeRequired):
            await complete_batch(client)
        assert len(member.arrived) == 1


WITH_TTL = KeysTxnRequest()


@pytest.mark.parametrize(
    ("feature", "call"),
    [
        ("dismiss", lambda tasks: tasks.dismiss("a")),
        ("if_state", lambda tasks: tasks.dismiss("a", if_state="done")),
        ("key_concurrency", lambda tasks: tasks.set_queue("q", key_concurrency=1)),
        ("declared schedules", lambda tasks: tasks.set_schedule("s", pb.Task(), every=1, owner="app")),
        ("TTLs and increments", lambda tasks: tasks.submit([pb.Task()], txn=WITH_TTL)),
        ("TTLs and increments", lambda tasks: tasks.complete("a", 1, txn=WITH_TTL)),
        ("set_status", lambda tasks: tasks._append_entry(pb.TaskCompleteRequest(checkpoint={"is_status": True}))),
    ],
)
async def test_write_that_an_old_cluster_would_misread_is_not_sent(feature: str, call: Any) -> None:
    async with member_at(levels.WRITES) as member, connect(member) as client:
        with pytest.raises(UpgradeRequired, match=f"cannot use {feature}") as refusal:
            await call(client.tasks)
        assert not refusal.value.outcome_unknown
        assert not member.arrived


APPEND = txn.txn([], [txn.append("stream", "event")], [])
TRACED = [pb.TaskHeader()]


@pytest.mark.parametrize(
    ("request_", "level"),
    [
        (KeysPutRequest(ttl_ms=1), 0),
        (KeysPutRequest(keep_ttl=True), 4),
        (APPEND, 10),
        (SetQuotaRequest(prefix={"max_keys": 1}), 0),
        (SetQuotaRequest(prefix={"max_finished_bytes": 1}), 8),
        (SetQuotaRequest(topic={"keep_keys": True}), 9),
        (pb.TaskSubmitRequest(tasks=[{"headers": TRACED}]), 0),
        (pb.TaskSubmitRequest(tasks=[{"headers": TRACED, "is_workflow": True}]), 5),
        (pb.TaskSubmitRequest(tasks=[{"on_failure": {"headers": TRACED}}]), 4),
        (pb.TaskCompleteRequest(checkpoint={"is_status": True}), 6),
        (pb.TaskCompleteManyRequest(attempts=[{}, {"keys_txn": APPEND}]), 10),
        (pb.TaskCancelRequest(dismiss=True, if_state=1), 7),
        (pb.TaskRetryRequest(from_entry=1), 6),
        (pb.TaskSetQueueRequest(key_concurrency=1), 9),
        (pb.TaskSetScheduleRequest(if_timer=1), 4),
        (pb.TaskDeleteScheduleRequest(owner="app"), 4),
    ],
    ids=lambda value: type(value).__name__,
)
def test_needed_level_follows_from_the_fields(request_: Any, level: int) -> None:
    assert needed_level(request_)[0] == level

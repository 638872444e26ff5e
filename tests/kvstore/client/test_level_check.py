"""A request of kvstore's own services is sent only over a connection that has reported a sufficient feature level."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import pytest

from kvstore.client import Client
from kvstore.client.errors import Unimplemented, UpgradeRequired
from kvstore.common import levels
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.peer_pb2 import FeaturesResponse
from tests.kvstore.client.fake import die
from tests.kvstore.client.keyed_member import LEADER_CHANGED, Member, connect
from tests.support.waiting import until

OLD = levels.FLOOR - 1
both_channels = pytest.mark.parametrize("make_channel", [None, grpc.aio.insecure_channel], ids=["native", "grpcio"])
with_and_without_keys = pytest.mark.parametrize("retry_writes", [True, False])


@asynccontextmanager
async def replaced_by_older(member: Member) -> AsyncIterator[Member]:
    await member.server.stop(None)
    older = Member(level=OLD)
    older.server.add_insecure_port(member.url)
    async with older:
        yield older


async def submit(client: Client) -> None:
    await client.tasks.submit([pb.Task()])


@both_channels
@with_and_without_keys
async def test_level_is_queried_once_for_each_connection(make_channel: Any, retry_writes: bool) -> None:
    async with Member() as member, connect(member, make_channel=make_channel, retry_writes=retry_writes) as client:
        await submit(client)
        await submit(client)
        assert member.queries == 1
        async with replaced_by_older(member) as older:
            await client.get("k")
            with pytest.raises(UpgradeRequired, match=f"level {OLD}.*kvctl feature-level --raise") as refusal:
                await submit(client)
            assert not refusal.value.outcome_unknown
            await client.put("k", "v")
            assert len(older.arrived) == 2


async def test_level_is_forgotten_when_the_channel_reconnects_by_itself() -> None:
    async with Member() as member, connect(member, retry_writes=False) as client:
        await submit(client)
        endpoint = client._pool.preferred
        async with replaced_by_older(member):
            await until(lambda: not endpoint.is_connected)
            await endpoint.channel.channel_ready()
            with pytest.raises(UpgradeRequired):
                await submit(client)


@both_channels
async def test_retry_is_not_sent_to_an_older_cluster_and_its_outcome_stays_unknown(make_channel: Any) -> None:
    async with Member(die) as member, connect(member, make_channel=make_channel) as client:
        submitting = asyncio.create_task(submit(client))
        await member.arrival.wait()
        async with replaced_by_older(member) as older:
            with pytest.raises(UpgradeRequired) as refusal:
                await submitting
            assert refusal.value.outcome_unknown
            assert not older.arrived


async def test_level_of_one_endpoint_does_not_hold_for_another() -> None:
    async with Member(die) as member, Member(level=OLD) as older, connect(member, older) as client:
        await client._pool.endpoints[1].dial(30)
        with pytest.raises(UpgradeRequired):
            await submit(client)
        assert not older.arrived


async def test_level_is_queried_again_after_an_outage_behind_a_proxy() -> None:
    async def replace_cluster(member: Any, request: Any, context: Any) -> None:
        member.features.level = OLD
        await LEADER_CHANGED(member, request, context)

    async with Member(replace_cluster) as member, connect(member) as client:
        with pytest.raises(UpgradeRequired):
            await submit(client)
        assert len(member.arrived) == 1


@with_and_without_keys
async def test_call_succeeds_as_soon_as_the_level_has_been_raised(retry_writes: bool) -> None:
    async with Member(level=OLD) as member, connect(member, retry_writes=retry_writes) as client:
        with pytest.raises(UpgradeRequired):
            await submit(client)
        member.features.level = levels.FLOOR
        await submit(client)
        assert len(member.arrived) == 1


async def test_member_that_lags_behind_the_raise_is_not_refused() -> None:
    class Lagging(Member):
        async def Features(self, request: Any, context: Any) -> FeaturesResponse:
            return FeaturesResponse(level=levels.FLOOR if request.linearizable else OLD)

    async with Lagging() as member, connect(member) as client:
        await submit(client)
        assert len(member.arrived) == 1


async def test_request_is_not_sent_to_a_server_that_has_no_levels() -> None:
    class WithoutLevels(Member):
        async def Features(self, request: Any, context: Any) -> Any:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "unknown method")

    async with WithoutLevels() as member, connect(member) as client:
        with pytest.raises(Unimplemented, match="etcd"):
            await submit(client)
        assert not member.arrived


async def test_write_goes_to_another_member_while_its_level_is_queried() -> None:
    class Hanging(Member):
        async def Features(self, request: Any, context: Any) -> FeaturesResponse:
            if self.queries:
                await asyncio.Event().wait()
            return await super().Features(request, context)

    async with Hanging() as hanging, Member() as other, connect(hanging, other) as client:
        await submit(client)
        client._pool.preferred.link.level = 0  # as after another call's failure
        await client._calls.mutate(lambda endpoint: endpoint.tasks.Submit, pb.TaskSubmitRequest(), None)
        assert (len(hanging.arrived), len(other.arrived)) == (1, 1)

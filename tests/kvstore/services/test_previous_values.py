"""A watch with `prev_kv` gets the previous value for as long as the history has it."""

import asyncio

import pytest

from kvstore.client import Client, SyncClient, errors
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvstore.pb.rpc_pb2_grpc import WatchStub
from tests.kvstore.services.member import RunningMember
from tests.support.channels import make_channel


@pytest.mark.parametrize("is_delete", [False, True])
async def test_previous_value_outlasts_a_compaction_but_not_pruning(
    member: RunningMember, client: Client, is_delete: bool
) -> None:
    def previous_value() -> bytes:
        with SyncClient(member.url) as store, store.watch("route", start_revision=revision, prev_kv=True) as watch:
            return watch.next(60).events[0].prev_kv.value

    await client.put("route", "old")
    revision = (await (client.delete("route") if is_delete else client.put("route", "new"))).header.revision
    await client.compact(revision)
    assert await asyncio.to_thread(previous_value) == b"old"

    await client.set_history_retention(size=0)
    await member.server.space.prune_history()
    async with client.watch("route", start_revision=revision, prev_kv=True) as watch:
        with pytest.raises(errors.Compacted, match="previous value") as raised:
            await anext(watch)
    assert raised.value.compact_revision == revision + 1

    # etcd's clients get the event without it, although this member still has it in memory.
    request = WatchCreateRequest(key=b"route", start_revision=revision, prev_kv=True)
    async with make_channel(member.url) as channel:
        async for response in WatchStub(channel).Watch(iter([WatchRequest(create_request=request)])):
            if response.events:
                break
    assert not response.events[0].HasField("prev_kv")

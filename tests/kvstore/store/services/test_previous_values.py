"""A watch with `prev_kv` gets the previous value for as long as the history has it."""

import asyncio

import pytest

from kvstore.client import Client, SyncClient, errors, txn
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvstore.pb.rpc_pb2_grpc import WatchStub
from tests.kvstore.store.services.member import RunningMember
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
    for only in (None, "DELETE" if is_delete else "PUT"):
        async with client.watch("route", start_revision=revision, prev_kv=True, only=only) as watch:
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


async def test_watch_of_deletions_gets_a_key_that_one_transaction_creates_and_deletes(client: Client) -> None:
    async with client.watch("route", prev_kv=True, only="DELETE") as watch:
        await client.txn(then=[txn.txn(then=[txn.put("route")]), txn.txn(then=[txn.delete("route")])])
        await client.put("route", "old")
        await client.delete("route")
        events = watch.events()
        first, second = await anext(events), await anext(events)
    assert (first.type, first.prev_kv, second.type, second.prev_kv.value) == ("DELETE", None, "DELETE", b"old")

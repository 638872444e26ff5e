"""Tests the requests that a learner serves beyond etcd's: reads with bounded staleness, and forwarded requests."""

from pathlib import Path

import pytest

from kvstore.client import Client, errors
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.services.kv import BAD_STALENESS, MAX_STALENESS, TOO_STALE
from tests.kvstore.store.live import Live, LiveMember, refused
from tests.support.waiting import until


async def get(member: LiveMember, milliseconds: str) -> int:
    found = await member.kv.Range(pb.RangeRequest(key=b"k"), metadata=((MAX_STALENESS, milliseconds),))
    return int(found.count)


async def test_learner_serves_reads_with_bounded_staleness(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        learner = await live.add("m2", learner=True)
        await leader.kv.Put(pb.PutRequest(key=b"k"))
        async with Client(learner.url, timeout=30, dial_timeout=20) as client:
            # The bound is so tight that the learner must contact the leader
            assert (await client.get("k", max_staleness=0.0001)).count == 1
            with pytest.raises(errors.PreconditionFailed, match="not supported for learner"):
                await client.get("k")
            with pytest.raises(ValueError, match="positive"):
                await client.get("k", max_staleness=-1)
        for bad in ("-1", "5s", "1" * 13):
            assert await refused(get(learner, bad)) == BAD_STALENESS
        await leader.stop()
        await until(lambda: learner.server.peers.connected_since(leader.id) is None, "the learner is alone")
        assert await get(learner, "3600000") == 1
        assert await refused(get(learner, "0")) == TOO_STALE


async def test_forwarding_learner_serves_clients_like_a_follower(tmp_path: Path) -> None:
    async with Live(tmp_path, 1, learner_forwards=True) as live:
        await live.leader()
        learner = await live.add("m2", learner=True)
        async with (
            Client(learner.url, timeout=30, dial_timeout=20) as client,
            client.watch("k") as watch,
            client.lock("l"),
        ):
            put = await client.put("k", "v")
            assert (await client.get("k")).value == b"v"
            assert (await anext(watch.events())).kv.mod_revision == put.header.revision
            assert [one.is_learner for one in (await client.member_list()).members].count(True) == 1
        assert learner.server.peers.is_learner

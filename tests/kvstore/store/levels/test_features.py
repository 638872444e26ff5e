"""A new cluster sets its feature level in its first entry. An upgraded one keeps its level until asked to raise it."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.client import Client
from kvstore.client.errors import Unavailable, UpgradeRequired
from kvstore.common.levels import NEWEST
from kvstore.errors import TIMEOUT, KvError
from kvstore.member.server import KvServer
from kvstore.operations.recovery.restore import restore
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import MemberView
from kvstore.pb.tasks_pb2 import Task, TaskSubmitRequest
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.store.joining import auto_join
from kvstore.store.levels.gate import FeatureGate
from kvstore.store.state.mvcc import schema
from tests.kvstore.store import startup_support
from tests.kvstore.store.levels.feature_support import create_as_older_release, levels, report_without, start
from tests.kvstore.store.live import Live, LiveMember
from tests.kvstore.store.startup_support import configs, joining, peer_url, why_not
from tests.support.waiting import growing_timeouts, until

file = startup_support.file  # a fixture

PREVIOUS_LEVEL = NEWEST - 1
OLDER_LEVELS = SimpleNamespace(NEWEST=0)


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    """Three members that have not been started."""
    cluster = Live(tmp_path, 3)
    cluster.create()
    yield cluster
    await cluster.__aexit__()


async def submit(member: LiveMember) -> None:
    """Submit a task through the stub, because the client would retry a refused request."""
    await TasksStub(member._channel).Submit(TaskSubmitRequest(tasks=[Task()]))


async def test_first_task_is_accepted_although_a_member_has_never_started(live: Live) -> None:
    first, second, late = live.members.values()
    await start(first, second)
    assert levels(live) == {NEWEST}
    await submit(first)
    await start(late)
    assert levels(live) == {NEWEST}


async def test_each_feature_can_be_first_used_while_a_member_is_down(live: Live) -> None:
    await start(*live.members.values())
    await (await live.follower()).stop()
    member = await live.leader(healthy=False)
    await submit(member)
    async with Client(member.url) as client:
        await client.set_subscription("mail", topic="orders")
        await client.set_history_retention(prefixes={"locks/": timedelta(hours=1)})


async def test_single_member_has_the_newest_feature_level_at_revision_1(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        await member.server.replica.published.wait()
        store = member.server.store
        assert (store.feature_level, store.format, store.current_revision) == (
            NEWEST,
            schema.FORMATS[-1],
            1,
        )


@pytest.mark.slow
@pytest.mark.parametrize("all_restart", [False, True])
async def test_feature_level_is_set_even_if_the_first_leader_stops_before_proposing_it(
    live: Live, all_restart: bool
) -> None:
    def hold_first_entry(server: KvServer) -> None:
        server.replica.batcher.poll_level_request = lambda: None

    for member in live.members.values():
        member.prepare = hold_first_entry
    await asyncio.gather(*[member.start() for member in live.members.values()])
    leader = await live.leader()
    await until(lambda: leader.server.store.applied_index > 0, "the leader's empty entry")
    await leader.stop()
    others = live.running
    for member in others:
        if all_restart:
            await member.stop()
            member.prepare = lambda _: None
        else:
            member.server.replica.batcher.poll_level_request = member.server._first_level.poll_request
    if all_restart:
        await start(*others)
    await until(lambda: levels(live) == {NEWEST}, "the level")


async def test_cluster_bootstrapped_with_an_older_member_stays_at_its_feature_level(live: Live) -> None:
    first, second, _ = live.members.values()
    for member in (first, second):  # so that the leader sees an older peer, whichever member leads
        report_without(member, "feature_level", feature_level=PREVIOUS_LEVEL)
    await start(first, second)
    assert levels(live) == {PREVIOUS_LEVEL}
    for member in (first, second):  # upgrading the members does not raise the level
        await member.stop()
        member.prepare = lambda _: None
    await start(*live.members.values())
    await first.kv.Put(pb.PutRequest(key=b"key"))
    assert levels(live) == {PREVIOUS_LEVEL}


@pytest.mark.slow
async def test_raising_the_level_waits_for_a_member_that_is_starting(live: Live) -> None:
    await create_as_older_release(live)
    await start(*live.members.values())
    leader = await live.leader()
    down = await live.follower()
    await down.stop()
    async with Client(leader.url, timeout=30) as client:
        for timeout in growing_timeouts(0.5):
            with pytest.raises(Unavailable) as raised:
                await client.raise_feature_level(timeout=timeout)
            if f"member {down.config.name} does not respond" in str(raised.value):  # the response has come in time
                break
        level, _ = await asyncio.gather(client.raise_feature_level(), start(down))
    assert level == NEWEST


async def test_one_member_with_the_setting_holds_the_feature_level(live: Live) -> None:
    await create_as_older_release(live)
    first, second, holder = live.members.values()
    holder.config = replace(holder.config, hold_feature_level=True)
    await start(first, second, holder)
    for member in (first, holder):
        async with Client(member.url, timeout=30) as client:
            await client.tasks.submit([Task()])
            for call in (client.raise_feature_level, partial(client.check_feature_level, NEWEST)):
                with pytest.raises(UpgradeRequired, match=f"member {holder.config.name} holds the feature level"):
                    await call()
    assert levels(live) == {PREVIOUS_LEVEL}


async def test_a_new_cluster_has_the_newest_feature_level_despite_the_hold(live: Live) -> None:
    for member in live.members.values():
        member.config = replace(member.config, hold_feature_level=True)
    await start(*live.members.values())
    assert levels(live) == {NEWEST}


async def test_restored_cluster_starts_at_the_newest_feature_level(live: Live, file: Path) -> None:
    first, second, _ = live.members.values()
    for member in (first, second):
        await asyncio.to_thread(restore, member.config, file)
    await start(first, second)
    assert levels(live) == {NEWEST}
    assert first.server.store.current_revision == 301


async def test_bootstrap_expect_sets_the_feature_level(tmp_path: Path) -> None:
    async with Live(tmp_path, 0) as live:
        live.members = {config.name: LiveMember(config) for config in configs(live, "m1", "m2", "m3")}
        await start(*live.members.values())
        assert levels(live) == {NEWEST}


async def test_an_older_release_cannot_join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        await member.server.replica.published.wait()
        monkeypatch.setattr(auto_join, "levels", OLDER_LEVELS)
        reason = await why_not(joining(live, "m2", peer_url(member)))
        assert f"the cluster is at feature level {NEWEST}" in reason
        assert len(member.server.replica.cluster.members()) == 1


@pytest.mark.parametrize("was_listed", [True, False], ids=["had not started", "was not a member"])
async def test_feature_level_is_not_raised_if_a_member_starts_during_the_version_query(was_listed: bool) -> None:
    """The query did not reach the new member, so that member may run an older release."""
    table = {number: SimpleNamespace(id=number, name=f"m{number}") for number in (1, 2)}
    if was_listed:
        table[3] = SimpleNamespace(id=3, name="")
    proposed = []

    async def ask(member, *_):
        if member == 3:
            raise TIMEOUT.fresh()
        table[3] = SimpleNamespace(id=3, name="m3")
        return MemberView(feature_level=NEWEST).SerializeToString()

    async def propose_one(*request):
        proposed.append(request)

    replica = SimpleNamespace(
        member_id=1,
        store=SimpleNamespace(feature_level=0),
        config=SimpleNamespace(request_timeout=5),
        propose_one=propose_one,
    )
    published = asyncio.Event()
    published.set()
    peers = SimpleNamespace(table=table.values, name_of=str, view=lambda: MemberView(feature_level=NEWEST))
    gate = FeatureGate(replica, SimpleNamespace(ask=ask), peers, SimpleNamespace(problem=""), published)
    with pytest.raises(KvError, match="member 3 does not respond"):
        await gate.raise_level(user="")
    assert not proposed

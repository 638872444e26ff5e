"""Tests that this build opens the directories of killed clusters of earlier builds, and of those that have crashed."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import aclosing, contextmanager, suppress
from datetime import timedelta
from unittest.mock import patch

import grpc
import pytest

from kvstore.client import Client, SyncClient, txn
from kvstore.client.errors import RateLimited
from kvstore.common import levels
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2
from kvstore.pb.tasks_pb2 import Task
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.store.state.mvcc import schema
from kvstore.tasks import App
from kvstore.tasks import workflows as wf
from tests.e2e.upgrades.clusters import (
    FORMATS,
    check_all_alike,
    kill_all_and_upgrade,
    old_cluster,
)
from tests.kvstore.tasks.workers import working
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(300)
RELEASED = "e29df08"  # a commit that writes store format 6
OLDER = "141811d"


def deep_txn(cluster: Cluster, leader: Member) -> None:
    txn = request = pb.TxnRequest()
    for _ in range(49):
        txn = txn.success.add().request_txn
    txn.success.add().request_put.key = b"deep"
    cluster.kv(leader).Txn(request, timeout=30)


def schedule_of_centuries(cluster: Cluster, leader: Member) -> None:
    schedule = tasks_pb2.TaskSchedule(name="late", every_ms=10**15)
    TasksStub(leader.channel).SetSchedule(tasks_pb2.TaskSetScheduleRequest(schedule=schedule), timeout=30)


def huge_txn_response(cluster: Cluster, leader: Member) -> None:
    for number in range(10):
        cluster.kv(leader).Put(pb.PutRequest(key=b"k/%d" % number, value=bytes(1_000_000)), timeout=30)
    txn = pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"k/", range_end=b"k0"))] * 128)
    TasksStub(leader.channel).Submit(tasks_pb2.TaskSubmitRequest(tasks=[Task(id="huge")], txn=txn), timeout=60)


@pytest.mark.parametrize(
    ("size", "commit", "send", "tasks", "schedules"),
    [
        (3, OLDER, deep_txn, [], []),
        (1, OLDER, schedule_of_centuries, [], ["late"]),
        (1, RELEASED, huge_txn_response, ["huge"], []),
        pytest.param(3, OLDER, schedule_of_centuries, [], ["late"], marks=pytest.mark.long),
        pytest.param(3, RELEASED, huge_txn_response, ["huge"], [], marks=pytest.mark.long),
    ],
)
def test_log_entry_that_stopped_an_earlier_build_is_applied(make_cluster, size, commit, send, tasks, schedules) -> None:
    with old_cluster(make_cluster, commit, size=size) as cluster:
        leader = cluster.wait_leader()
        for _ in range(3):  # repeat, because the error does not show whether the request crashed the leader or was lost
            with suppress(grpc.RpcError):
                send(cluster, leader)
            with suppress(AssertionError):
                leader.wait_exit(5)
                break
        assert leader.wait_exit() != 0
        kill_all_and_upgrade(cluster)
        for member in cluster.members:
            with SyncClient(member.client_url, timeout=60) as client:
                assert [one.id for one in client.tasks.find()[0]] == tasks
                assert [one.name for one in client.tasks.schedules()] == schedules
                assert client.get("deep").count == 0
        check_all_alike(cluster)


@contextmanager
def old_client(cluster: Cluster) -> Iterator[SyncClient]:
    """A client that fills an old cluster, although it should refuse that cluster's feature level."""
    with patch.object(levels, "FLOOR", 0), SyncClient(cluster.endpoints, timeout=60, retry_writes=False) as client:
        yield client


def test_users_and_tasks_of_the_last_build_of_0_1_are_kept(make_cluster) -> None:
    with old_cluster(make_cluster, RELEASED) as cluster:
        with old_client(cluster) as client:
            client.set_history_retention(prefixes={"locks/": timedelta(hours=1)})
            client.tasks.submit([Task(id="old", queue="a")])
            client.auth.user_add("root", "root")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        kill_all_and_upgrade(cluster)
        with SyncClient(cluster.endpoints, timeout=60, user="root", password="root") as client:
            assert client.tasks.get("old").state == "waiting"
            client.auth.disable()
        assert check_all_alike(cluster) == schema.FORMATS[-1]


async def run_a_workflow(endpoints: list[str]) -> None:
    async with App(endpoints, timeout=60, dial_timeout=60) as app:

        @app.workflow(queue="runs")
        async def greet() -> str:
            return await wf.step(str.title, "hello, ") + await wf.wait_for("name", str)

        async with working(app):
            handle = await app.submit(greet)
            await handle.signal("name", "world")
            assert await handle.result(timeout=60) == "Hello, world"


@pytest.mark.parametrize(
    "store_format",
    [number if number in (7, 10, 12, 17) else pytest.param(number, marks=pytest.mark.long) for number in FORMATS],
)
def test_a_cluster_of_an_earlier_format_is_upgraded_with_its_tasks_and_subscriptions(make_cluster, store_format):
    with old_cluster(make_cluster, FORMATS[store_format]) as cluster:
        with old_client(cluster) as client:
            client.tasks.submit([Task(id="old", queue="q")])
            client.tasks.set_schedule("daily", Task(queue="q"), every=timedelta(days=1), paused=False)
            schedules = [(one.name, one.next_ms) for one in client.tasks.schedules()]
            client.set_subscription("group", topic="t")
            client.publish("t", "unread", key="k")
        kill_all_and_upgrade(cluster)

        with SyncClient(cluster.endpoints, timeout=60) as client:
            assert client.feature_level() == levels.FLOOR
            with client.consume("group", topic="t") as messages:
                message = next(iter(messages))
                assert message.value == b"unread"
                assert messages.done(message)
            assert client.tasks.get("old").state == "waiting"
            assert [(one.name, one.next_ms) for one in client.tasks.schedules()] == schedules
            asyncio.run(run_a_workflow(cluster.endpoints))
            wait_for(lambda: client.tasks.queues("q")[0].stored_bytes or None, "the old task to be indexed")
            assert [one.id for one in client.tasks.find("q", newest_first=True)[0]] == ["old"]
        assert check_all_alike(cluster) == schema.FORMATS[-1]


async def overfill(endpoints) -> None:
    """Meet the rules that only feature level 7 has."""
    async with Client(endpoints, timeout=60) as client:
        await client.set_prefix_quota("kvstore/tasks/q", max_bytes=10_000)
        await client.tasks.submit([Task(id=id_, queue="q", keep_ms=10**9) for id_ in "abc"])
        lease = await client.lease_grant(600)
        stream = client.tasks.work(lease.id, ["q"], 1)
        async with aclosing(attempt.token async for response in stream for attempt in response.attempts) as tokens:
            await client.tasks.complete("a", await anext(tokens), bytes(40_000))
            await client.tasks.fail("b", await anext(tokens), "e" * 3000, is_final=True)
            with pytest.raises(RateLimited):
                await client.tasks.complete("c", await anext(tokens), bytes(1000))
        await client.lease_revoke(lease.id)


def test_an_overfull_quota_of_format_13_counts_its_finished_tasks_separately(make_cluster, monkeypatch):
    monkeypatch.setattr(RateLimited, "retry_after", 3600)  # the client raises it instead of waiting
    with old_cluster(make_cluster, FORMATS[13]) as cluster:
        with patch.object(levels, "FLOOR", 0):
            asyncio.run(overfill(cluster.endpoints))
        kill_all_and_upgrade(cluster)
        with SyncClient(cluster.endpoints, timeout=60) as client:
            wait_for(lambda: client.quotas().prefixes[0].finished_bytes or None, "the finished task to be counted")
            assert client.quotas().prefixes[0].backlog_bytes < 2000
            assert len(client.tasks.get("a").result) == 40_000
        assert check_all_alike(cluster) == schema.FORMATS[-1]


def test_a_cluster_of_format_14_agrees_on_its_limits(make_cluster):
    with old_cluster(make_cluster, FORMATS[14]) as cluster:
        with old_client(cluster) as client:
            for number in range(20):
                client.publish("orders", bytes(50_000), key=str(number))
        cluster.members[0].arguments.append(f"--quota-backend-bytes={3 << 30}")
        kill_all_and_upgrade(cluster)
        with SyncClient(cluster.members[1].client_url, timeout=60) as client:
            wait_for(lambda: (limits := client.cluster_limits()) and limits.quota_bytes == 3 << 30)
            assert client.get("kvstore/topics/orders/", prefix=True, count_only=True).count == 20
        assert check_all_alike(cluster) == schema.FORMATS[-1]


def test_a_stream_of_format_15_is_continued_by_a_transaction(make_cluster):
    with old_cluster(make_cluster, FORMATS[15], size=1) as cluster:
        append = f"import kvstore.client as c; c.SyncClient({cluster.endpoints}).append('accounts/7', 'old')"
        subprocess.run([*cluster.members[0].wrapper, sys.executable, "-c", append], check=True)
        kill_all_and_upgrade(cluster)
        with SyncClient(cluster.endpoints, timeout=60) as client:
            client.keep_history("accounts/")
            client.txn(then=[txn.append("accounts/7", "new", expected=1)])
            assert [event.value for event in client.read_stream("accounts/7")] == [b"old", b"new"]

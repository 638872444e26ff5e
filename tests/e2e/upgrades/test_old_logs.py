"""Tests that this build starts on data directories whose log has an entry that crashes an earlier build."""

import asyncio
from contextlib import aclosing, suppress
from datetime import timedelta

import grpc
import pytest

from kvstore.client import Client, SyncClient, txn
from kvstore.client.errors import QuotaExceeded, RateLimited, UpgradeRequired
from kvstore.mvcc import schema
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2
from kvstore.pb.tasks_pb2 import Task
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.tasks import App, Worker
from kvstore.tasks import workflows as wf
from tests.e2e.upgrades.clusters import (
    FORMATS,
    MEMORY,
    check_all_alike,
    old_cluster,
    upgrade,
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
        for member in cluster.members:
            member.kill()
            member.wrapper = MEMORY
        cluster.start()
        for member in cluster.members:
            with SyncClient(member.client_url, timeout=60) as client:
                assert [one.id for one in client.tasks.find()[0]] == tasks
                assert [one.name for one in client.tasks.schedules()] == schedules
                assert client.get("deep").count == 0
        check_all_alike(cluster)


async def use_tasks(member: Member, name: str) -> None:
    """Submit one task ID to two queues, which the feature levels treat differently, and complete one task."""
    async with Client(member.client_url, timeout=60, user="root", password="root") as client:
        for queue in "ab":
            await client.tasks.submit([Task(id=name, queue=queue)])
        async with client.session(60) as session:
            responses = aiter(client.tasks.work(session.lease, ["a"], 1))
            attempt = await anext(one async for response in responses for one in response.attempts)
            await client.tasks.complete(attempt.task.id, attempt.token)
            await responses.aclose()


def test_tasks_keep_working_during_a_rolling_upgrade_from_the_last_release(make_cluster) -> None:
    with old_cluster(make_cluster, RELEASED) as cluster:
        with SyncClient(cluster.endpoints, timeout=60) as client:
            client.set_history_retention(prefixes={"locks/": timedelta(hours=1)})
            client.auth.user_add("root", "root")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        for member in cluster.members:
            for asked in cluster.members:
                asyncio.run(use_tasks(asked, f"{member.name} {asked.name}"))
            assert "raised the feature level" not in "".join([one.log() for one in cluster.members])
            upgrade(member)
        with SyncClient(cluster.endpoints, timeout=60, user="root", password="root") as client:
            client.raise_feature_level()
            asyncio.run(use_tasks(cluster.members[0], "new"))
            assert len(client.tasks.find("a", "done")[0]) == 10
            assert [one.id.rpartition("/")[2] for one in client.tasks.find("b")[0]] == ["new"]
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
    [7, pytest.param(8, marks=pytest.mark.long), 9, 10, 12, pytest.param(13, marks=pytest.mark.long), 14],
)
def test_a_cluster_of_an_earlier_format_is_upgraded_with_its_tasks_and_subscriptions(make_cluster, store_format):
    with (
        old_cluster(make_cluster, FORMATS[store_format]) as cluster,
        SyncClient(cluster.endpoints, timeout=60) as client,
    ):

        def read_next(value: bytes) -> None:
            with client.subscribe("ordered", topic="t") as changes, client.consume("group", topic="t") as messages:
                change = next(iter(changes))
                message = next(iter(messages))
                assert (change.event.kv.value, message.value) == (value, value)
                assert changes.done(change)
                assert messages.done(message)

        client.tasks.submit([Task(id="old", queue="q")])
        client.tasks.set_schedule("daily", Task(queue="q"), every=timedelta(days=1))
        schedules = [(one.name, one.next_ms) for one in client.tasks.schedules()]
        for number in range(5):
            client.publish("t", str(number), key="k")
        for number, member in enumerate(cluster.members):
            read_next(b"%d" % number)
            assert "raised the feature level" not in "".join([one.log() for one in cluster.members])
            upgrade(member)
        read_next(b"3")
        assert client.feature_level() < client.raise_feature_level()
        read_next(b"4")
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


def test_a_quota_of_format_13_keeps_its_rules_until_the_level_is_raised(make_cluster, monkeypatch):
    monkeypatch.setattr(RateLimited, "retry_after", 3600)  # the client raises it instead of waiting

    with old_cluster(make_cluster, FORMATS[13]) as cluster, SyncClient(cluster.endpoints, timeout=60) as client:
        client.put("before", "the upgrade")
        upgrade(cluster.members[0])
        asyncio.run(overfill(cluster.endpoints))
        for member in cluster.members[1:]:
            upgrade(member)
        with pytest.raises(QuotaExceeded):
            client.tasks.submit([Task(queue="q")])
        client.raise_feature_level()
        wait_for(lambda: client.quotas().prefixes[0].finished_bytes or None, "the finished task to be counted")
        assert client.quotas().prefixes[0].backlog_bytes < 2000
        assert len(client.tasks.get("a").result) == 40_000
        assert check_all_alike(cluster) == schema.FORMATS[-1]


def test_a_cluster_of_format_14_agrees_on_its_limits_once_all_members_are_upgraded(make_cluster):
    with old_cluster(make_cluster, FORMATS[14]) as cluster, SyncClient(cluster.endpoints, timeout=60) as client:
        for number in range(20):
            client.publish("orders", bytes(50_000), key=str(number))
        cluster.members[0].arguments.append(f"--quota-backend-bytes={3 << 30}")
        for member in cluster.members:
            upgrade(member)
        assert client.feature_level() == 8
        client.set_topic_limits("ledger", keep_keys=True)
        with SyncClient(cluster.members[1].client_url, timeout=60) as other:
            wait_for(lambda: other.cluster_limits().quota_bytes == 3 << 30)
        assert client.get("kvstore/topics/orders/", prefix=True, count_only=True).count == 20
        assert check_all_alike(cluster) == schema.FORMATS[-1]


def test_a_stream_of_format_15_is_continued_by_a_transaction(make_cluster):
    with old_cluster(make_cluster, FORMATS[15]) as cluster, SyncClient(cluster.endpoints, timeout=60) as client:
        client.append("accounts/7", "old")
        upgrade(cluster.members[0])
        client.append("accounts/7", "mixed")
        with pytest.raises(UpgradeRequired):
            client.txn(then=[txn.append("accounts/7", "refused")])
        for member in cluster.members[1:]:
            upgrade(member)
        assert client.feature_level() == 9
        client.keep_history("accounts/")
        client.txn(then=[txn.append("accounts/7", "new", expected=2)])
        assert [event.value for event in client.read_stream("accounts/7")] == [b"old", b"mixed", b"new"]
        assert check_all_alike(cluster) == schema.FORMATS[-1]


async def run_with_worker_code(endpoints, id_: str, defaults: str | None) -> int:
    """Return how often a function with `retries=0` runs for a task that was submitted without that option."""
    runs = []
    async with App(endpoints, timeout=60, defaults=defaults) as app:

        @app.task(name="charge", queue=id_, retries=0)
        def charge() -> None:
            runs.append(id_)
            raise TimeoutError

        await Worker(app, until_empty=True).run()
    return len(runs)


def test_worker_with_declared_limits_raises_the_level_of_format_16_or_is_refused(make_cluster):
    with old_cluster(make_cluster, FORMATS[16]) as cluster, SyncClient(cluster.endpoints, timeout=60) as client:
        client.tasks.submit([Task(id=id_, queue=id_, name="charge", backoff_ms=1) for id_ in ("none", "0.6", "0.7")])
        upgrade(cluster.members[0])
        for member in cluster.members[:2]:
            with pytest.raises(UpgradeRequired, match=r"declared_limits: .* feature level 11"):
                asyncio.run(run_with_worker_code(member.client_url, "0.7", defaults="0.7"))
        for member in cluster.members[1:]:
            upgrade(member)
        assert asyncio.run(run_with_worker_code(cluster.endpoints, "none", defaults=None)) == 4
        assert asyncio.run(run_with_worker_code(cluster.endpoints, "0.6", defaults="0.6")) == 4
        assert client.feature_level() == 10
        assert asyncio.run(run_with_worker_code(cluster.endpoints, "0.7", defaults="0.7")) == 1
        assert check_all_alike(cluster) == schema.FORMATS[-1]

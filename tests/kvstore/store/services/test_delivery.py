"""Streams deliver only what their user may currently read, and no faster than their client reads."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import grpc.aio
import pytest

from kvstore.client import Client
from kvstore.client.errors import InvalidRequest, PermissionDenied, WatchCanceled
from kvstore.embedded import Member
from kvstore.errors import Code, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2
from kvstore.pb.rpc_pb2_grpc import AuthStub
from kvstore.pb.tasks_pb2 import Task
from kvstore.pb.v3election_pb2 import LeaderRequest
from kvstore.queues.services.tasks import workers
from kvstore.rpc.server.local import Origin
from kvstore.store.services.watch import WatchHandler
from kvstore.store.state.checks import ALL_OPS_MAX
from kvstore.tasks import App, TaskFailed, current
from kvstore.tasks.worker import Worker
from tests.kvstore.store.live import refused
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


class Users:
    def __init__(self, address: str, clients: AsyncExitStack, root: Client) -> None:
        self.address = address
        self._clients = clients
        self.root = root

    async def add(self, name: str, *granted: tuple[str, str]) -> Client:
        """Add a user and a role of the same name with the (permission, prefix) pairs in `granted`. Return a client."""
        await self.root.auth.user_add(name, name)
        await self.root.auth.role_add(name)
        await self.root.auth.user_grant_role(name, name)
        for kind, prefix in granted:
            await self.root.auth.role_grant_permission(name, kind, prefix, prefix=True)
        return await self._clients.enter_async_context(Client(self.address, user=name, password=name, timeout=60))


@pytest.fixture
async def users() -> AsyncIterator[Users]:
    with Member(bcrypt_cost="4") as member:
        async with Client(member.address) as anybody:
            await anybody.auth.user_add("root", "root")
            await anybody.auth.user_grant_role("root", "root")
            await anybody.auth.enable()
        async with AsyncExitStack() as clients:
            root = await clients.enter_async_context(Client(member.address, user="root", password="root", timeout=60))
            yield Users(member.address, clients, root)


async def test_revoking_a_permission_cancels_only_the_affected_watch(users: Users) -> None:
    ann = await users.add("ann", ("read", "a/"), ("read", "b/"))
    async with ann.watch("a/", prefix=True) as lost, ann.watch("b/", prefix=True) as kept:
        await users.root.auth.role_revoke_permission("ann", "a/", prefix=True)
        for key in ("a/1", "b/1"):
            await users.root.put(key, "secret")
        assert (await anext(kept.events())).kv.key == b"b/1"
        with pytest.raises(WatchCanceled, match="permission denied"):
            await anext(lost.events())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Observe", "Campaign", "Lock"])
@pytest.mark.parametrize(("revoked", "code"), [("permission", Code.PERMISSION_DENIED), ("password", Code.UNAVAILABLE)])
async def test_waiting_call_fails_with_a_proper_code_when_access_is_revoked(
    users: Users, monkeypatch: pytest.MonkeyPatch, method: str, revoked: str, code: Code
) -> None:
    await users.add("ann", ("readwrite", "a/"))
    await users.root.put("a/1", "the first in the queue")
    watching = threading.Event()
    refusal = WatchHandler._refusal
    monkeypatch.setattr(WatchHandler, "_refusal", lambda *arguments: (refusal(*arguments), watching.set())[0])
    async with grpc.aio.insecure_channel(users.address.removeprefix("http://")) as channel:
        login = await AuthStub(channel).Authenticate(pb.AuthenticateRequest(name="ann", password="ann"))
        service = "v3lockpb.Lock" if method == "Lock" else "v3electionpb.Election"
        request = LeaderRequest(name=b"a").SerializeToString()  # the name is the first field of all three requests
        call = channel.unary_stream(f"/{service}/{method}")(request, metadata=[("token", login.token)])
        await until(watching.is_set, "the call waits")
        if revoked == "permission":
            await users.root.auth.role_revoke_permission("ann", "a/", prefix=True)
        else:
            await users.root.auth.user_change_password("ann", "another")

        async def read_all() -> None:
            async for _ in call:
                pass

        assert (await refused(read_all())).code is code


async def test_task_id_used_in_another_queue_neither_blocks_nor_duplicates_a_task(users: Users) -> None:
    eve, ann = [await users.add(name, ("readwrite", f"kvstore/tasks/{name}")) for name in ("eve", "ann")]
    await eve.tasks.submit([Task(id="invoice", queue="eve")])
    first = await ann.tasks.submit([Task(id="invoice", queue="ann")])
    await eve.tasks.cancel("invoice")
    second = await ann.tasks.submit([Task(id="invoice", queue="ann")])
    assert (first.repeated, second.repeated, second.ids) == (False, True, first.ids)
    assert (await ann.tasks.get(first.ids[0])).state == "waiting"
    with pytest.raises(InvalidRequest, match="reserved for the cluster"):
        await eve.tasks.submit([Task(id=first.ids[0], queue="eve")])
    with pytest.raises(InvalidRequest, match="may not begin"):
        await eve.tasks.set_schedule(first.ids[0], Task(queue="eve"), every=1)


@pytest.mark.parametrize("remembered", [True, False])
async def test_task_list_pages_past_unreadable_tasks_without_revealing_their_ids(
    users: Users, monkeypatch, remembered
) -> None:
    monkeypatch.setattr("kvstore.queues.services.tasks.lists.LOOKED_MAX", 4)
    monkeypatch.setattr("kvstore.queues.services.tasks.lists.SORTED_MAX", 1)
    ann = await users.add("ann", ("read", "kvstore/tasks/ann"))
    others = [Task(id=f"secret {number}", queue="bob") for number in range(10)]
    await users.root.tasks.submit([Task(id="a", queue="ann"), *others, Task(id="z", queue="ann")])
    pages = []
    after = ""
    while not pages or after:
        page, after = await ann.tasks.find("ann", after=after + "unknown" * bool(after and not remembered))
        pages.append([one.id for one in page])
        assert "secret" not in after
    assert pages == [["a"], ["z"]]


async def test_prefix_list_skips_the_qualified_ids_of_other_users(users: Users, monkeypatch) -> None:
    for name in ("bob", "joe", "ann", "eve"):  # the qualified id of eve sorts first
        client = await users.add(name, ("readwrite", f"kvstore/tasks/{name}"))
        submitted = await client.tasks.submit([Task(id="bill-1", queue=name)])

    monkeypatch.setattr("kvstore.queues.services.tasks.lists.LOOKED_MAX", 2)  # the plain id, and the task of eve
    page, after = await client.tasks.find(prefix="bill-")
    assert [task.id for task in page] == list(submitted.ids)
    assert not after

    monkeypatch.setattr("kvstore.queues.services.tasks.lists.SORTED_MAX", 1)
    assert [task.id async for task in client.tasks.find_all(prefix="bill-")] == list(submitted.ids)


async def test_other_users_cannot_use_or_revoke_the_lease_of_a_worker(users: Users) -> None:
    ann, bob = [await users.add(name, ("readwrite", "kvstore/tasks/q")) for name in ("ann", "bob")]
    async with ann.session(60) as session:
        responses = aiter(ann.tasks.work(session.lease, ["q"], 1))
        await anext(responses)
        with pytest.raises(PermissionDenied):
            await anext(aiter(bob.tasks.work(session.lease, ["q"], 1)))
        with pytest.raises(PermissionDenied):
            await bob.lease_revoke(session.lease)
        await responses.aclose()


async def test_final_task_of_a_group_fails_with_a_reason_if_it_may_not_read_the_results(users: Users) -> None:
    await users.add("ann", ("readwrite", "kvstore/tasks/albums"))
    async with (
        App(users.address, user="root", password="root") as app,
        App(users.address, user="ann", password="ann") as albums,
    ):
        one = app.task(queue="images", name="one")(lambda: 1)
        last = albums.task(queue="albums", name="last", retries=0)(lambda: sum(current().results))
        running = [Worker(app), Worker(albums)]
        async with asyncio.TaskGroup() as group:
            for worker in running:
                group.create_task(worker.run())
            try:
                handle = await app.submit_group([one.task(), one.task()], last)
                with pytest.raises(TaskFailed, match="may not read"):
                    await handle.result()
                await users.root.auth.role_grant_permission("ann", "read", "kvstore/tasks/images")
                await app.client.tasks.retry(handle.id)
                assert await handle.result() == 2
            finally:
                for worker in running:
                    worker.stop()


@pytest.mark.parametrize("taken", ["album", "album/000001"])
async def test_task_group_gets_its_results_although_another_queue_uses_one_of_its_ids(
    users: Users, monkeypatch, taken
) -> None:
    monkeypatch.setattr("kvstore.tasks.app.PART_TASKS", 2)
    await users.root.tasks.submit([Task(id=taken, queue="eve", waits_for=1)])
    async with App(users.address, user="root", password="root") as app:
        same = app.task(name="same")(lambda number: number)
        last = app.task(name="last", retries=0)(lambda: current().results)
        worker = Worker(app)
        running = asyncio.create_task(worker.run())
        try:
            handle = await app.submit_group([same.task(number) for number in range(3)], last.using(id="album"))
            assert await handle.result() == [0, 1, 2]
        finally:
            worker.stop()
            await running


async def test_the_memory_of_watches_is_limited(tmp_path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        member.server.store.responses.limit = 6_000_000
        async with client.watch(b"a" * 1_000_000):
            with pytest.raises(WatchCanceled, match="too many watches"):
                async with client.watch(b"b" * 1_000_000) as refused:
                    await anext(refused.events())
        async with client.watch(b"b" * 1_000_000):
            assert member.server.replica.hub.watcher_count == 1


async def test_long_keys_are_scanned_a_few_at_a_time(tmp_path) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        for number in range(5):
            await client.put(b"%d" % number * 700_000)
        scan = member.server.store.scan(b"l", b"m")
        assert [len(scan.keys(256)) for _ in range(3)] == [3, 2, 0]


async def test_a_worker_gets_large_tasks_a_few_at_a_time(tmp_path) -> None:
    async def hello(lease: int) -> AsyncIterator[bytes]:
        yield tasks_pb2.TaskWorkRequest(worker=lease, capacity=100).SerializeToString()

    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client, client.session(60) as session:
        for _ in range(12):
            await client.tasks.submit([Task(payload=bytes(400_000))])
        sent = []
        with pytest.raises(KvError, match="closed the sending side"):  # noqa: PT012
            async for response in member.local.stream("/kvstore.v1.Tasks/Work", hello(session.lease), Origin()):
                sent.append(response)
    assert max(map(len, sent)) < workers.MESSAGE_BYTES + 400_000
    assert sum([len(tasks_pb2.TaskWorkResponse.FromString(one).attempts) for one in sent]) == 12


async def test_nested_txns_cannot_bypass_the_operation_limit(tmp_path) -> None:
    txn = pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))] * 30)
    for _ in range(2):
        txn = pb.TxnRequest(success=[pb.RequestOp(request_txn=txn)] * 30)
    assert ALL_OPS_MAX < 30**3
    async with RunningMember(tmp_path / "state") as member:
        with pytest.raises(Exception, match="too many operations"):
            await member.local.call("/etcdserverpb.KV/Txn", txn.SerializeToString(), Origin())

"""Tests the blocking client: parity with Client, threads, forks and Ctrl-C."""

import asyncio
import inspect
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.client import Client, Election, Lock, SyncClient, errors, sync, txn
from kvstore.client.auth import AuthCalls
from kvstore.client.history import Differences, PastKeys
from kvstore.client.tasks import TaskCalls
from kvstore.tasks import App, SyncApp, Worker
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

ASYNC_ONLY = {"work"}  # there is no blocking version of a worker's stream
PRELOADED = """
import sys, threading, gevent.monkey
from kvstore.tasks import App, SyncApp

app = App(sys.argv[1], timeout=30)
task = app.task(name="task", queue="preloaded")(lambda: None)
jobs = SyncApp(app)
assert threading.active_count() == 1
target = jobs._target

gevent.monkey.patch_all(ssl=False)
gevent.joinall([gevent.spawn(jobs.submit, task) for _ in range(5)], raise_error=True)
assert [thread.name for thread in threading.enumerate()].count("kvstore client") == 1
assert jobs._target is target
"""


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(1, tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster.members[0].target


@pytest.fixture
def client(endpoint: str) -> Iterator[SyncClient]:
    with SyncClient(endpoint) as client:
        yield client
        client.delete("", prefix=True)


@pytest.mark.parametrize(
    ("asynchronous", "ordinary"),
    [
        (Client, SyncClient),
        (AuthCalls, sync.SyncAuthCalls),
        (TaskCalls, sync.SyncTaskCalls),
        (Lock, sync.SyncLock),
        (Election, sync.SyncElection),
        (PastKeys, sync.SyncPastKeys),
        (Differences, sync.SyncDifferences),
    ],
)
def test_blocking_classes_mirror_the_async_methods_and_arguments(asynchronous: type, ordinary: type) -> None:
    for name, method in inspect.getmembers(asynchronous):
        if name.startswith("_") or name in ASYNC_ONLY:
            continue
        same = getattr(ordinary, name, None)
        assert same is not None, f"add {name} to {ordinary.__name__}"
        if inspect.isfunction(method) and name != "lost":
            assert list(inspect.signature(same).parameters) == list(inspect.signature(method).parameters), name
        assert "async" not in (inspect.getdoc(same) or "")
    assert list(inspect.signature(SyncClient).parameters) == list(inspect.signature(Client).parameters)


def test_blocking_client_reads_and_writes_keys_and_history(client: SyncClient) -> None:
    put = client.put("a", "1")
    client.txn([txn.value("a").equals("1")], [txn.put("b", "2")])
    assert [kv.value for kv in client.get("", prefix=True).kvs] == [b"1", b"2"]
    assert [kv.key for kv in client.get_stream("", prefix=True)] == [b"a", b"b"]
    assert [change.revision for change in client.history("a", from_revision=put.header.revision)] == [
        put.header.revision
    ]
    past = client.state_at("", revision=put.header.revision)
    assert (past.revision, [kv.key for kv in past], past.kvs.more) == (put.header.revision, [b"a"], False)
    assert [one.key for one in client.diff(from_revision=put.header.revision)] == [b"b"]
    with pytest.raises(errors.FutureRevision):
        client.get("a", revision=10**9)


def test_a_watch_is_read_by_one_thread_and_closed_by_another(client: SyncClient) -> None:
    seen = []
    with client.watch("w/", prefix=True) as watch:
        with pytest.raises(TimeoutError):
            watch.next(timeout=0.01)
        reader = threading.Thread(target=lambda: seen.extend(event.kv.value for event in watch.events()))
        reader.start()
        client.put("w/1", "one")
        client.put("w/2", "two")
        wait_for(lambda: len(seen) == 2, "two events")
        watch.close()
        reader.join(10)
    assert not reader.is_alive()
    assert seen == [b"one", b"two"]


def test_threads_share_a_client(client: SyncClient) -> None:
    def work(_: int) -> None:
        with client.lock("lock"):
            found = client.get("count").value or b"0"
            client.put("count", str(int(found) + 1))

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(40)))
    assert client.get("count").value == b"40"


def test_blocking_client_supports_sessions_and_elections(client: SyncClient) -> None:
    with client.session(ttl=10) as session, client.election("boss", session=session) as election:
        election.campaign("me")
        leader = election.leader()
        assert leader is not None
        assert (leader.value, leader.lease) == (b"me", session.lease)
        assert next(iter(client.election("boss").observe())).value == b"me"
        assert not session.lost(timeout=0.01)
        assert not election.is_lost
    assert client.election("boss").leader() is None


def test_forked_child_can_use_the_client_without_disturbing_the_parent(client: SyncClient) -> None:
    revision = client.put("before").header.revision
    past = client.state_at("before", revision=revision)
    differences = client.diff("before", from_revision=revision - 1)
    with client.lock("lock") as lock, client.watch("from/", prefix=True) as watch:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                assert not client.auth.status().enabled
                client.put("from/child", str(os.getpid()))
                with pytest.raises(RuntimeError, match="forked"):
                    watch.next()
                for inherited in watch, past, differences:
                    with pytest.raises(RuntimeError, match="forked"):
                        next(iter(inherited))
                lock.__exit__(None, None, None)  # as if the child left the `with` block
                code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert watch.next(timeout=10).events[0].kv.value == str(child).encode()
        client.put("from/parent")
        assert watch.next(timeout=10).events[0].kv.key == b"from/parent"
        assert client.get(lock.key).count == 1
    assert [kv.key for kv in past] == [difference.key for difference in differences] == [b"before"]


def test_ctrl_c_cancels_waiting_for_a_lock_and_leaves_the_queue(client: SyncClient, endpoint: str) -> None:
    with SyncClient(endpoint) as rival, rival.lock("lock"):
        main = threading.main_thread().ident
        assert main is not None

        def interrupt() -> None:
            wait_for(lambda: client.get("lock/", prefix=True).count == 2, "somebody waits")
            signal.pthread_kill(main, signal.SIGINT)

        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt), client.lock("lock"):
            pass
        assert client.get("lock/", prefix=True).count == 1


def test_blocking_app_submits_tasks_and_commits_transactions(endpoint: str, client: SyncClient) -> None:
    app = App(endpoint)

    @app.task
    async def add(left: int, right: int = 1) -> int:
        return left + right

    worker = Worker(app)

    async def work() -> None:
        async with app:
            await worker.run()

    thread = threading.Thread(target=asyncio.run, args=[work()])
    thread.start()
    with SyncApp(app) as jobs:
        handle = jobs.submit(add, 1, right=2)
        assert handle.result(timeout=30) == 3
        assert jobs.handle(handle.id).info().state == "done"
        with jobs.transaction() as change:
            change.put("orders/7", "paid")
            change.submit(add, 7)
        with pytest.raises(ZeroDivisionError), jobs.transaction() as change:
            change.put("orders/8", str(1 / 0))
        assert client.get("orders/", prefix=True).count == 1
        assert client.tasks.find()[0]
    worker.stop()
    thread.join(30)
    assert not thread.is_alive()


def test_program_exits_cleanly_without_closing_its_client(endpoint: str, tmp_path: Path) -> None:

    program = f"""
from kvstore.client import SyncClient
client = SyncClient({endpoint!r})
client.put("a", "1")
watch = client.watch("a").__enter__()
changes = client.history("a")
print(next(changes).event.type)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "PUT\n", "")


def test_lock_can_be_tried(client: SyncClient) -> None:
    with client.lock("tried", timeout=0), pytest.raises(TimeoutError), client.lock("tried", timeout=0):
        pass


def test_assigning_endpoints_raises_unless_a_subclass_may_use_them(client: SyncClient, endpoint: str) -> None:
    class Own(SyncClient):
        pass

    for target in (client, Client(endpoint), SyncApp(App(endpoint))):
        with pytest.raises(AttributeError, match="`endpoints` cannot be assigned"):
            target.endpoints = endpoint
    Own(endpoint).endpoints = endpoint


def test_preloaded_app_has_no_thread_and_its_first_greenlets_share_one(endpoint: str) -> None:
    subprocess.run([sys.executable, "-c", PRELOADED, endpoint], timeout=60, check=True)

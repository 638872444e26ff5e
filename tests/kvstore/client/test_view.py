"""Live views on real members."""

import asyncio
import os
import shutil
import threading
import time
from dataclasses import dataclass
from time import monotonic
from unittest.mock import Mock, call

import pytest

from kvstore.client import Client, SyncClient, errors, txn
from kvstore.client.watch import Watch
from tests.e2e.backups.etcd_state import restore
from tests.e2e.security.users import ANN, root, set_up
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, until, wait_for

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Limits:
    low: int
    high: int = 10


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("kvstore.client.view.CHECK_SECONDS", 0.05)


@pytest.fixture
async def client(cluster):
    async with Client(cluster.endpoints, timeout=WAIT_SECONDS) as client:
        yield client


@pytest.fixture
def single(tmp_path):
    with Cluster(1, tmp_path / "cluster") as cluster:
        yield cluster


async def value_at(view, revision):
    await until(lambda: view.revision >= revision)
    return view.value


async def reached(view, write):
    return await value_at(view, (await write).header.revision)


async def confirmed(view):
    """Wait until the view knows that it was current after this call began."""
    began = monotonic()
    await until(lambda: view.staleness < monotonic() - began and view.error is None)


async def test_every_value_is_one_revision_also_across_a_failover(cluster, client):
    def write(number):
        puts = [txn.put(f"one/{name}", str(number)) for name in ("a", "b", f"only-{number}")]
        return client.txn(then=[*puts, txn.delete(f"one/only-{number - 1}")])

    async def collect():
        async for value in view:
            seen.append((view.revision, value))

    seen = []
    await write(0)
    async with client.view("one/") as view:
        collecting = asyncio.create_task(collect())
        for number in range(1, 30):
            await write(number)
        number_of_member = cluster.endpoints.index(view._hub.resumption._endpoint.url.removeprefix("http://"))
        cluster.kill(number_of_member)
        try:
            await until(lambda: asyncio.to_thread(cluster.leader))
            for number in range(30, 60):
                await write(number)
            assert await reached(view, write(60)) == {"a": b"60", "b": b"60", "only-60": b"60"}
        finally:
            cluster.start_member(number_of_member)
            await asyncio.to_thread(cluster.wait_ready)
    await collecting
    assert len(seen) > 2
    for revision, value in seen:
        stored = await client.get("one/", prefix=True, revision=revision)
        assert value == {kv.key.decode().removeprefix("one/"): kv.value for kv in stored.kvs}


async def test_a_revision_in_several_messages_appears_at_once(client, monkeypatch):
    fragments = []
    received = Watch.received
    monkeypatch.setattr(Watch, "received", lambda self, m: fragments.append(m.fragment) or received(self, m))
    names = [f"split/{number:02}/{'k' * 100_000}" for number in range(30)]  # the events of a delete have only keys
    for name in names:
        await client.put(name, "x")
    async with client.view("split/") as view:
        before = view.value
        await client.delete("split/", prefix=True)
        assert await view.changed(before, WAIT_SECONDS) == {}
    assert any(fragments)
    assert len(before) == len(names)


async def test_a_misfit_is_reported_and_the_last_good_object_stays(client):
    with pytest.raises(errors.InvalidValue, match="low: Field required"):
        await client.view("fit/", Limits).__aenter__()
    await client.put("fit/low", "1")
    async with client.view("fit/", Limits) as view:
        good = view.value
        bad = await client.txn(then=[txn.put("fit/low", "2"), txn.put("fit/high", "many")])
        written_at = monotonic()
        assert "high: " in str(await until(lambda: view.error))
        assert view.value is good
        assert good == Limits(1)
        assert isinstance(view.error, errors.InvalidValue)
        assert view.revision < bad.header.revision
        assert monotonic() - written_at < view.staleness

        assert await reached(view, client.put("fit/high", "20")) == Limits(2, 20)
        await confirmed(view)


async def test_other_keys_and_equal_values_are_no_change(cluster, client):
    await client.put("quiet/a", "1")
    async with client.view("quiet/") as view:
        value = view.value
        assert await reached(view, client.put("quiet/a", "1")) is value
        await confirmed(view)
        if cluster.kind == "kvstore":  # etcd is not asked for its progress
            assert await reached(view, client.put("elsewhere", "1")) is value
            await confirmed(view)
        with pytest.raises(TimeoutError):
            await view.changed(value, timeout=0.01)
        with pytest.raises(TypeError):
            value["a"] = b"2"


async def test_closing_the_client_ends_waits_and_tasks(cluster):
    tasks = asyncio.all_tasks()
    async with Client(cluster.endpoints) as client:
        view = client.view("closing/")
        await view.__aenter__()
        waiting = asyncio.create_task(view.changed(view.value))
        await confirmed(view)
    with pytest.raises(errors.WatchCanceled):
        await waiting
    assert [value async for value in view] == [{}]
    with pytest.raises(errors.Unavailable):
        await client.view("closing/").__aenter__()
    await until(lambda: asyncio.all_tasks() <= tasks)


async def test_an_unexpected_error_is_raised_on_entering():
    async with Client("http://") as client:
        with pytest.raises(errors.ClientError, match="view: "):
            await client.view("a/").__aenter__()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_blocking_view(cluster):
    seen = []
    with SyncClient(cluster.endpoints, timeout=WAIT_SECONDS) as client:
        client.put("sync/low", "1")
        with client.view("sync/", Limits) as view:
            first = view.value
            values = iter(view)
            assert next(values) is first
            with pytest.raises(TimeoutError):
                view.changed(first, timeout=0.01)
            for low in "234":
                revision = client.put("sync/low", low).header.revision
            wait_for(lambda: view.revision == revision)
            assert view.changed(first) == Limits(4)
            assert view.error is None

            if (child := os.fork()) == 0:  # a copy that nothing updates must not look alive
                try:
                    _ = view.value
                except RuntimeError:
                    os._exit(0)
                os._exit(1)
            assert os.waitpid(child, 0)[1] == 0

            reader = threading.Thread(target=seen.extend, args=[values])
            reader.start()
            view.close()
            reader.join()
    assert seen == [Limits(4)]


async def test_missed_events_that_are_compacted_are_made_up_for(single, monkeypatch):
    async with Client(single.endpoints) as client:
        await client.put("c/gone", "1")
        async with client.view("c/") as view:
            with monkeypatch.context() as patch:
                patch.setattr(Watch, "received", lambda *_: True)  # what is in flight when a connection breaks
                await client.delete("c/gone")
                await client.put("c/new", "1")
                revision = (await client.put("c/new", "2")).header.revision
                await client.compact(revision, physical=True)
                await asyncio.to_thread(single.members[0].stop)
                await until(lambda: isinstance(view.error, errors.Unavailable))
            assert view.value == {"gone": b"1"}
            await asyncio.to_thread(single.start)
            assert await value_at(view, revision) == {"new": b"2"}
            await confirmed(view)


@pytest.mark.parametrize("flags", [[], ["--initial-cluster-token=restored"]], ids=["same token", "new token"])
async def test_a_restored_cluster_is_read_again(single, tmp_path, flags):
    [member] = single.members
    backup = tmp_path / "backup.db"
    async with Client(single.endpoints) as client, client.view("r/") as view:
        await client.put("r/kept", "old")
        backup.write_bytes(b"".join([part.blob async for part in client.snapshot()]))
        await client.put("r/kept", "new")
        lost = await reached(view, client.put("r/lost", "x"))

        await asyncio.to_thread(member.stop)
        shutil.rmtree(member.data_dir)
        own_flags = [flag for flag in member.arguments if flag.startswith(("--name", "--data-dir", "--initial-"))]
        await asyncio.to_thread(restore, backup, *own_flags, *flags)
        await asyncio.to_thread(single.start)
        assert await view.changed(lost, WAIT_SECONDS) == {"kept": b"old"}
        assert await reached(view, client.put("r/next", "y")) == {"kept": b"old", "next": b"y"}


async def test_a_denied_view_raises_at_first_and_later_recovers(single):
    await set_up(single)
    async with root(single) as operator, Client(single.endpoints, user="ann", password=ANN) as ann:
        with pytest.raises(errors.PermissionDenied):
            await ann.view("b/").__aenter__()
        async with ann.view("a/") as view:
            await operator.auth.user_revoke_role("ann", "own")
            await until(lambda: isinstance(view.error, errors.PermissionDenied))
            revision = (await operator.put("a/k", "1")).header.revision
            await operator.auth.user_grant_role("ann", "own")
            assert await value_at(view, revision) == {"k": b"1"}
            await confirmed(view)


async def test_a_refused_watch_raises_at_first_and_later_causes_no_reads(single, monkeypatch):
    await set_up(single)
    async with root(single) as operator, Client(single.endpoints, user="ann", password=ANN) as ann:
        await operator.set_user_quota("ann", max_watches=2)
        async with ann.view("a/") as view:
            async with ann.watch("a/other"):
                with pytest.raises(errors.ClientError, match="may have 2 open watches"):
                    await ann.view("a/").__aenter__()

                await operator.set_user_quota("ann", max_watches=1)
                monkeypatch.setattr(ann, "get", get := Mock(wraps=ann.get))
                monkeypatch.setattr(view._hub, "add", add := Mock(wraps=view._hub.add))
                view._hub._fail_all(errors.Compacted("the view must start over"))
                await until(lambda: add.call_count > 3)
                assert "may have 1 open watches" in str(view.error)
                assert get.call_args_list.count(call(b"a/", prefix=True)) == 1
                revision = (await operator.put("a/k", "1")).header.revision
            await operator.set_user_quota("ann", max_watches=2)
            assert await value_at(view, revision) == {"k": b"1"}
            await confirmed(view)


async def test_a_compaction_between_the_read_and_the_watch_is_no_refusal(client, monkeypatch):
    def compact_first(watch):
        monkeypatch.setattr(view._hub, "add", add)
        watch.failed(errors.Compacted("compacted"))

    view = client.view("between/")
    add = view._hub.add
    monkeypatch.setattr(view._hub, "add", compact_first)
    async with view:
        assert await reached(view, client.put("between/a", "1")) == {"a": b"1"}


async def test_staleness_counts_the_sleep_of_the_machine(client, monkeypatch):
    clock = time.clock_gettime_ns
    async with client.view("sleep/") as view:
        with monkeypatch.context() as patch:
            patch.setattr(time, "clock_gettime_ns", lambda id_: clock(id_) + (id_ == time.CLOCK_BOOTTIME) * 10**12)
            assert view.staleness >= 1000


async def test_a_view_on_a_member_that_is_cut_off_does_not_claim_to_be_current(tmp_path):
    with Cluster(3, tmp_path, admin=True) as cluster:
        leader = cluster.wait_leader()
        follower = next(member for member in cluster.members if member is not leader)
        async with (
            Client(leader.client_url) as writer,
            Client(follower.client_url, timeout=3) as reader,
            reader.view("k/") as view,
        ):
            await confirmed(view)
            follower.arm("peerAfterRead", "error")
            revision = (await writer.put("k/a", "1")).header.revision
            written_at = monotonic()

            def has_noticed():
                assert view.value == {}
                assert monotonic() - written_at < view.staleness
                return isinstance(view.error, errors.Unavailable)

            await until(has_noticed)
            follower.disarm("peerAfterRead")
            assert await value_at(view, revision) == {"a": b"1"}
            await confirmed(view)

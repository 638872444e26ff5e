"""Destroys whole clusters of real members and restores them.

In the main test, clients write keys, tasks and messages while leaders are killed and the store is compacted. Submitting
or completing a task, and consuming a message, also writes a marker key. So the history determines the expected tasks
and offsets at any moment, and the clients' own records determine the expected history.
"""

import asyncio
import random
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient
from kvstore.client.types import Change
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.timeline import Timeline, spans, timeline_names
from kvstore.pb.rpc_pb2 import PutRequest
from tests.e2e.backups.workload import LOST_SECONDS_MAX, URL, Load, check_state
from tests.kvstore.operations.recovery.support import put_shipped, restore, running, timelines
from tests.support.builds import build_of
from tests.support.cluster import Cluster
from tests.support.releases import previous_release
from tests.support.s3 import served_bucket
from tests.support.waiting import until, wait_for

FLAGS = ["--snapshot-count=200", "--log-segment-bytes=16384", "--snapshot-catchup-entries=0"]


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with served_bucket(tmp_path / "s3", monkeypatch):
        yield


def restorable(location: str | Path) -> int:
    """Return the index of the last log entry that can be restored from the newest timeline."""
    root = Bucket(location)
    timelines = [Timeline.of(root, name) for name in timeline_names(root)[-1:]]
    return max([span.end.last for one in timelines for span in spans(one.bases(), one.parts())], default=0)


async def lose_everything(
    cluster: Cluster, kills: int, writes: int, is_timed: bool
) -> tuple[Load, list[Change], float]:
    """Run a load with leader kills, then kill all members and delete their data.

    Return the load, the history up to shortly before the final kill, and the time of that kill.
    """
    await until(lambda: asyncio.to_thread(restorable, URL), "the first base backup")
    async with Client(cluster.endpoints, timeout=5) as client:
        load = Load(client)
        for round_ in range(kills + 1):
            if round_:
                leader = await asyncio.to_thread(cluster.kill_leader)
                await asyncio.to_thread(cluster.wait_leader)
                leader.start()
                await asyncio.to_thread(leader.wait_ready)
            wanted = len(load.acknowledged) + writes
            await until(lambda: len(load.acknowledged) >= wanted, "more writes", 120)  # noqa: B023
        history = [change async for change in client.history(timeout=60)]
        if is_timed:
            await asyncio.sleep(LOST_SECONDS_MAX)
        else:
            await until(lambda: asyncio.to_thread(lambda: restorable(URL) >= history[-1].index), "it is shipped")
        killed_at = time.monotonic()
        for member in cluster.members:
            member.kill()
            shutil.rmtree(member.data_dir)
        await load.stop()
    return load, history, killed_at


def restored_revision(said: str) -> int:
    found = re.search(r"at revision (\d+)", said)
    assert found, said
    return int(found[1])


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("s3")
@pytest.mark.parametrize(
    ("kills", "writes", "times", "is_timed"),
    [(1, 40, 1, False), pytest.param(6, 400, 10, True, marks=pytest.mark.long)],
)
def test_cluster_is_restored_from_the_shipped_log_after_all_disks_are_lost(
    make_cluster: Callable[..., Cluster], tmp_path: Path, kills: int, writes: int, times: int, is_timed: bool
) -> None:
    cluster = make_cluster(3, flags=[f"--backup-url={URL}", *FLAGS])
    cluster.start()
    load, history, killed_at = asyncio.run(lose_everything(cluster, kills, writes, is_timed))

    for member in cluster.members:  # the cluster token is unchanged, so the members keep their IDs
        options = [f"--name={member.name}", f"--data-dir={member.data_dir}"]
        options += [f"--initial-cluster={cluster.initial_cluster}", f"--initial-advertise-peer-urls={member.peer_url}"]
        last = restored_revision(restore(tmp_path, URL, *options).said)
    cluster.start()
    lost = [killed_at - when for revision, (_, _, when) in load.acknowledged.items() if revision > last]
    print(f"{last} revisions are restored; the oldest lost write was made {max(lost, default=0):.1f} s before the end")
    assert not is_timed or max(lost, default=0) <= LOST_SECONDS_MAX
    with SyncClient(cluster.endpoints, timeout=30) as client:
        found = list(client.history(to_revision=last))
        assert found[: len(history)] == history
        written = {change.revision: (change.event.kv.key, change.event.kv.value) for change in found}
        assert all(written[revision] == ack[:2] for revision, ack in load.acknowledged.items() if revision <= last)
        check_state(client, found)
    cluster.stop()

    rng = random.Random(len(history))
    for _ in range(times):
        moment = rng.randrange(history[20].time_ns, history[-1].time_ns) // 1000
        past = [change for change in history if change.time_ns <= moment * 1000]
        done = restore(tmp_path, URL, f"--at={datetime.fromtimestamp(moment / 1e6, UTC).isoformat()}")
        assert restored_revision(done.said) == past[-1].revision
        with running(done.data_dir) as client:
            assert list(client.history(to_revision=past[-1].revision)) == past
            check_state(client, past)


@pytest.mark.long
def test_previous_and_current_release_ship_to_one_timeline_and_both_restore_it(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    old = ["env", f"--chdir={build_of(previous_release())}"]
    (key := tmp_path / "key").write_text("ab" * 32)
    (folder := tmp_path / "shared").mkdir()
    keys = []
    cluster = make_cluster(3, flags=[f"--backup-url={folder.as_uri()}", f"--backup-key-file={key}"])
    for member in cluster.members:
        member.wrapper = old
    cluster.start()
    with SyncClient(cluster.endpoints, timeout=30) as client:
        for upgraded in cluster.members[:2]:
            upgraded.stop()
            upgraded.wrapper = []
            upgraded.start()
            upgraded.wait_ready()
            for leader in (cluster.members[2], upgraded):
                cluster.move_leader(leader)
                keys.append(f"k{len(keys)}")
                put_shipped(client, folder, keys[-1])
    cluster.stop()
    assert len(timelines(folder)) == 1
    restored = restore(tmp_path, folder, f"--key-file={key}")
    assert restored.keys() == keys
    command = [*old, sys.executable, "-m", "kvstore", "restore", f"--from={folder}", f"--data-dir={tmp_path}/old"]
    command.append(f"--key-file={key}")
    assert "restored 4 keys" in subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.long
def test_follower_ships_the_log_if_the_leader_does_not(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    (folder := tmp_path / "shared").mkdir()
    cluster = make_cluster(2, flags=["--election-timeout=5000"])
    follower, leader = cluster.members
    follower.arguments += [f"--backup-url={folder.as_uri()}", "--election-timeout=50000"]
    follower.arguments.append("--initial-election-tick-advance=false")
    cluster.start()
    assert cluster.wait_leader() is leader
    cluster.kv().Put(PutRequest(key=b"k"), timeout=30)
    wait_for(lambda: restorable(folder), "the follower has stepped in")
    assert "the leader does not ship the log" in follower.log()
    assert restore(tmp_path, folder).keys() == ["k"]


@pytest.mark.long
def test_each_members_backup_folder_restores_all_keys(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    """This includes a member that was down and caught up from a snapshot instead of from log entries."""
    cluster = make_cluster(3, flags=[*FLAGS, "--snapshot-count=10"])
    folders = [tmp_path / member.name for member in cluster.members]
    for member, folder in zip(cluster.members, folders, strict=True):
        folder.mkdir()
        member.arguments.append(f"--backup-dir={folder}")
    cluster.start()
    wait_for(lambda: all(map(restorable, folders)), "each has a base backup")
    down = cluster.kill_leader()
    with SyncClient([member.client_url for member in cluster.running], timeout=30) as client:
        for _ in range(2):  # two rounds, because log compaction removes only entries that were already shipped
            for number in range(50):
                client.put(f"k{number}", "v" * 2000)
            index = cluster.wait_leader().status().raftAppliedIndex
            wait_for(lambda: sum(restorable(folder) >= index for folder in folders) == 2)  # noqa: B023
    down.start()
    wait_for(lambda: min(map(restorable, folders)) >= index, "all have shipped")
    assert "installed a snapshot" in down.log()
    assert [len(restore(tmp_path, folder).keys()) for folder in folders] == [50] * 3


@pytest.mark.usefixtures("s3")
def test_restore_reports_object_store_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "s3://backups has no shipped log" in restore(tmp_path, "s3://backups").refusal()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "SignatureDoesNotMatch" in restore(tmp_path, "s3://backups").refusal()


def test_force_new_cluster_recovers_a_survivor_at_new_addresses(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    old = make_cluster(3)
    old.start()
    survivor = old.wait_leader()
    ids = {member.member_id for member in old.members}
    header = old.kv(survivor).Put(PutRequest(key=b"k", value=b"v"), timeout=30).header
    followers = [member for member in old.members if member is not survivor]
    for member in followers:
        member.kill()
    assert ["k"] in [restore(tmp_path, member.data_dir).keys() for member in followers], "a majority has the write"
    survivor.kill()
    new = make_cluster(1, flags=["--force-new-cluster"])
    new.members[0].name = survivor.name
    new.initial_cluster = f"{survivor.name}={new.members[0].peer_url}"
    new.move_data(new.members[0], survivor.data_dir)
    new.start()
    new.members[0].stop()
    new.members[0].arguments.remove("--force-new-cluster")
    new.start()
    added = new.join_member(new.members[0], "--name=added")
    added.wait_ready()
    with SyncClient(added.client_url, timeout=30) as client:
        found = client.get("k")
        assert (found.kvs[0].value, found.header.cluster_id) == (b"v", header.cluster_id)
        members = client.member_list().members
    assert {member.id for member in members} & ids == {header.member_id}
    assert {url for member in members for url in member.peer_urls} == {member.peer_url for member in new.members}

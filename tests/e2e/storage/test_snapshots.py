"""Tests that a member that has missed more than the log holds catches up from a snapshot under load."""

import contextlib
import itertools
import os
import queue
import re
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from raft.config import Config
from tests.e2e.calls import everything, same_hash
from tests.e2e.short_log import FLAGS
from tests.support.builds import build_of
from tests.support.cluster import Cluster, Member
from tests.support.releases import previous_release
from tests.support.waiting import wait_for

MakeCluster = Callable[..., Cluster]

VALUE = b"x" * 1000
IN_FLIGHT = Config(node_id=1).inflight_appends_max  # appends that may be buffered on the way to a paused member


class Load:
    """Client threads that each write unique keys, one at a time, to the given members."""

    _numbers = itertools.count(1)

    def __init__(self, cluster: Cluster, members: list[Member], clients: int = 3, value: bytes = VALUE) -> None:
        self._name = next(self._numbers)
        self._value = value
        self.pause = 0.0  # seconds that each client waits after an acknowledged put
        self.acknowledged: dict[bytes, bytes] = {}
        self._cluster = cluster
        self._members = members
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,), daemon=True) for number in range(clients)]
        for thread in self._threads:
            thread.start()

    def _run(self, client: int) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            key = b"load/%d/%d/%06d" % (self._name, client, number)
            value = self._value + b"%d" % number
            member = self._members[number % len(self._members)]
            try:
                self._cluster.kv(member).Put(rpc_pb2.PutRequest(key=key, value=value), timeout=5)
            except grpc.RpcError:
                self._stopping.wait(0.01)  # the outcome of this put is unknown
            else:
                self.acknowledged[key] = value
                self._stopping.wait(self.pause)

    def wait_more(self, count: int) -> None:
        target = len(self.acknowledged) + count
        wait_for(lambda: len(self.acknowledged) >= target, f"{count} more writes")

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()


class Watch:
    """Collects the responses of a watch of all keys on one member."""

    def __init__(self, member: Member) -> None:
        self.responses: list[rpc_pb2.WatchResponse] = []
        self._requests: queue.Queue[rpc_pb2.WatchRequest | None] = queue.Queue()
        create = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=1)
        self._requests.put(rpc_pb2.WatchRequest(create_request=create))
        self._call: Any = rpc_pb2_grpc.WatchStub(member.channel).Watch(self._ask())
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _ask(self) -> Iterator[rpc_pb2.WatchRequest]:
        while (request := self._requests.get()) is not None:
            yield request

    def _read(self) -> None:
        with contextlib.suppress(grpc.RpcError):  # the stream closed; the test checks for missing events
            for response in self._call:
                self.responses.append(response)

    @property
    def revisions(self) -> list[int]:
        return [event.kv.mod_revision for response in self.responses for event in response.events]

    def close(self) -> None:
        self._call.cancel()
        self._requests.put(None)
        self._thread.join()


def compacted_to(member: Member) -> int:
    """Return the index of the member's latest log compaction, read from its log output."""
    found = re.findall(r'compacted the log", "index": (\d+)', member.log())
    return int(found[-1]) if found else 0


def wait_log_gone(cluster: Cluster, away: Member, entries: int) -> None:
    """Wait until the leader's log is compacted past its current last index plus `entries`."""
    leader = cluster.wait_leader(other_than=away)
    status = leader.status()
    assert status is not None
    target = status.raftIndex + entries
    wait_for(lambda: compacted_to(leader) > target, f"the log of {leader.name} compacted beyond {target}")


def installed(member: Member) -> list[int]:
    return [int(index) for index in re.findall(r'installed a snapshot", "index": (\d+)', member.log())]


def check_equal(cluster: Cluster, load: Load) -> None:
    """Assert that every acknowledged write is on every member, and that all members have the same hash."""
    for member in cluster.members:
        found = everything(cluster, member)
        lost = {key for key, value in load.acknowledged.items() if found.get(key) != value}
        assert not lost, f"{member.name} lost {len(lost)} of {len(load.acknowledged)}: {sorted(lost)[:5]}"
    wait_for(lambda: same_hash(cluster), "equal hashes")


def test_paused_member_catches_up_by_snapshot_and_its_watch_continues(make_cluster: MakeCluster) -> None:
    """Scenario S-52 (etcd#15271): a watch on that member misses no event, repeats none, and never goes back in
    revision.
    """
    with make_cluster(3, flags=FLAGS) as cluster:
        leader = cluster.wait_leader()
        away, *others = [member for member in cluster.members if member is not leader]
        load = Load(cluster, [leader, *others])
        through = Load(
            cluster, [away], clients=2
        )  # these writes may be applied as part of the snapshot, and the member must not guess their results
        watch = Watch(away)
        try:
            load.wait_more(30)
            wait_for(lambda: len(watch.revisions) > 20, "events")
            os.kill(away.pid, signal.SIGSTOP)
            wait_log_gone(cluster, away, IN_FLIGHT + 200)
            os.kill(away.pid, signal.SIGCONT)
            wait_for(lambda: installed(away), f"{away.name} installs a snapshot; its log:\n{away.log()[-3000:]}")
            load.wait_more(50)
        finally:
            load.stop()
            through.stop()
        load.acknowledged |= through.acknowledged
        check_equal(cluster, load)
        status = away.status()
        assert status is not None
        last = status.header.revision
        wait_for(lambda: watch.revisions[-1:] == [last], f"the event of revision {last}")
        watch.close()
        assert watch.revisions == list(range(2, last + 1))
        headers = [response.header.revision for response in watch.responses]
        assert headers == sorted(headers)
        assert not any(response.canceled for response in watch.responses)


def test_killed_member_catches_up_by_snapshot_repeatedly(make_cluster: MakeCluster) -> None:
    """Scenarios S-24, S-27: after a restart, the member also starts from the snapshot that it installed."""
    with make_cluster(3, flags=FLAGS) as cluster:
        away = next(member for member in cluster.members if member is not cluster.wait_leader())
        load = Load(cluster, [member for member in cluster.members if member is not away])
        try:
            for _ in range(2):
                load.wait_more(20)
                away.kill()
                wait_log_gone(cluster, away, 100)
                away.start()
                wait_for(lambda: installed(away), f"{away.name} installs a snapshot; its log:\n{away.log()[-3000:]}")
                away.wait_ready()
        finally:
            load.stop()
        check_equal(cluster, load)
        away.kill()
        away.start()
        away.wait_ready()
        check_equal(cluster, load)
        folders = sorted(path.name for path in away.data_dir.iterdir() if path.name.startswith("s"))
        current = (away.data_dir / "CURRENT").read_text().split()[1]
        assert current != "state-0"
        assert folders == [current]


def test_slow_snapshot_transfer_causes_no_election_and_survives_a_kill_of_the_receiver(
    make_cluster: MakeCluster,
) -> None:
    """Scenario S-21: writes continue during the transfer. S-25: a member that dies while receiving starts a new
    transfer.
    """
    with make_cluster(3, flags=[*FLAGS, "--snapshot-bytes-per-second=65536"]) as cluster:
        leader = cluster.wait_leader()
        away = next(member for member in cluster.members if member is not leader)
        for number in range(120):
            request = rpc_pb2.PutRequest(key=b"large/%d" % number, value=os.urandom(1500))  # does not compress
            cluster.kv(leader).Put(request, timeout=10)
        before = leader.status()
        assert before is not None
        away.kill()
        # Write empty values. A fast machine does many writes, and their values would enlarge the snapshot.
        load = Load(cluster, [member for member in cluster.members if member is not away], clients=1, value=b"")
        try:
            wait_log_gone(cluster, away, 100)
            away.start()
            wait_for(lambda: list(away.data_dir.glob("state-*.part/*")), "a part of the snapshot")
            load.wait_more(20)
            assert not installed(away)
            away.kill()
            assert list(away.data_dir.glob("state-*.part"))
            load.pause = 0.05  # writes at full speed would enlarge the snapshot and prolong the second transfer
            away.start()
            wait_for(lambda: installed(away), f"{away.name} installs a snapshot; its log:\n{away.log()[-3000:]}")
            away.wait_ready()
        finally:
            load.stop()
        check_equal(cluster, load)
        after = leader.status()
        assert after is not None
        assert (after.raftTerm, after.leader) == (before.raftTerm, before.leader)
        assert not list(away.data_dir.glob("*.part"))


@pytest.mark.long
@pytest.mark.parametrize("is_receiver_old", [False, True], ids=["from it", "to it"])
def test_snapshots_are_exchanged_with_the_previous_release(make_cluster: MakeCluster, is_receiver_old: bool) -> None:
    """The receiver fetches from a follower under a leader of either release, and then from the leader."""
    cluster = make_cluster(3, flags=FLAGS)
    away, alike, other = cluster.members
    for member in cluster.members:
        member.wrapper = ["env", f"--chdir={build_of(previous_release())}"]
    with cluster:
        for upgraded in [other] if is_receiver_old else [away, alike]:
            upgraded.kill()
            upgraded.wrapper = []
            upgraded.start()
            upgraded.wait_ready()
        request = rpc_pb2.PutRequest(key=b"several pieces", value=os.urandom(1_200_000))
        cluster.kv(cluster.wait_leader()).Put(request, timeout=30)
        for leader, has_follower in ((alike, True), (other, True), (other, False)):
            if cluster.wait_leader() is not leader:
                cluster.move_leader(leader)
            away.kill()
            load = Load(cluster, [alike, other])
            try:
                wait_log_gone(cluster, away, 100)
            finally:
                load.stop()
            if not has_follower:
                alike.kill()
            away.start()
            wait_for(lambda: installed(away), f"{away.name} installs a snapshot")
            away.wait_ready()
            [fetched] = [line for line in away.log().splitlines() if "fetched a snapshot" in line]
            assert (f"{leader.member_id:x}" in fetched) != has_follower
            if not has_follower:
                alike.start()
                alike.wait_ready()
            check_equal(cluster, load)

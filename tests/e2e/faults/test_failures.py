"""Tests that acknowledged writes survive killed members, and that writes continue."""

import os
import signal
import threading
from collections.abc import Callable

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.e2e.calls import everything, get, put, same_hash
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

MakeCluster = Callable[..., Cluster]


class Recorder:
    """A client that writes unique keys to one member after another and remembers what was acknowledged."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self._cluster = cluster
        self._name = name
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            key = f"{self._name}/{number:06}".encode()
            value = f"value {number}".encode()
            member = self._cluster.members[number % len(self._cluster.members)]
            try:
                self._cluster.kv(member).Put(rpc_pb2.PutRequest(key=key, value=value), timeout=1)
            except grpc.RpcError:
                self._stopping.wait(0.01)  # avoid a busy loop; the outcome of this put is unknown
            else:
                self.acknowledged[key] = value

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()


def test_write_through_any_member_is_readable_on_every_member(make_cluster: MakeCluster) -> None:
    with make_cluster(3) as cluster:
        for member in cluster.members:
            put(cluster, b"from", member.name.encode(), member)
            for reader in cluster.members:
                assert get(cluster, b"from", reader) == member.name.encode()


def test_no_write_is_lost_when_the_leader_dies(make_cluster: MakeCluster) -> None:
    with make_cluster(3) as cluster:
        leader = cluster.wait_leader()
        put(cluster, b"before", b"1", leader)
        leader.kill()
        new = cluster.wait_leader(other_than=leader)
        assert get(cluster, b"before", new) == b"1"
        put(cluster, b"after", b"2", new)
        leader.start()
        leader.wait_ready()
        assert get(cluster, b"before", leader) == b"1"
        assert get(cluster, b"after", leader) == b"2"


def test_minority_serves_only_serializable_reads(make_cluster: MakeCluster) -> None:
    with make_cluster(3, flags=["--election-timeout=500"]) as cluster:
        put(cluster, b"key", b"value", cluster.members[0])
        wait_for(lambda: get(cluster, b"key", cluster.members[2], serializable=True) == b"value" or None, "replication")
        cluster.members[0].kill()
        cluster.members[1].kill()
        alone = cluster.members[2]
        assert get(cluster, b"key", alone, serializable=True) == b"value"
        with pytest.raises(grpc.RpcError) as error:
            get(cluster, b"key", alone)
        assert error.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "request timed out" in error.value.details()


def test_acknowledged_writes_survive_when_all_members_die_under_load(make_cluster: MakeCluster) -> None:
    # A small snapshot count, so that flushes and log compactions happen between the kills.
    with make_cluster(3, flags=["--snapshot-count=50"]) as cluster:
        recorders = [Recorder(cluster, f"client{number}") for number in range(4)]
        try:
            for _ in range(3):
                before = sum(len(recorder.acknowledged) for recorder in recorders)
                wait_for(
                    lambda before=before: sum(len(one.acknowledged) for one in recorders) > before + 200,
                    "200 more writes",
                )
                for member in cluster.members:
                    member.kill()
                cluster.start()
        finally:
            for recorder in recorders:
                recorder.stop()
        acknowledged = {key: value for recorder in recorders for key, value in recorder.acknowledged.items()}
        assert len(acknowledged) > 600
        for member in cluster.members:
            found = everything(cluster, member)
            lost = {key for key, value in acknowledged.items() if found.get(key) != value}
            assert not lost, f"{member.name} lost {len(lost)} of {len(acknowledged)}: {sorted(lost)[:5]}"
        wait_for(lambda: same_hash(cluster) or None, "equal hashes")


def test_acknowledged_writes_survive_when_a_single_member_dies(make_cluster: MakeCluster) -> None:
    with make_cluster(1, flags=["--snapshot-count=20"]) as cluster:
        [member] = cluster.members
        recorder = Recorder(cluster, "client")
        try:
            for _ in range(3):
                before = len(recorder.acknowledged)
                wait_for(lambda before=before: len(recorder.acknowledged) > before + 100, "100 more writes")
                member.kill()
                member.start()
                member.wait_ready()
        finally:
            recorder.stop()
        found = everything(cluster, member)
        assert {key: found.get(key) for key in recorder.acknowledged} == recorder.acknowledged


def test_sigterm_transfers_leadership_and_exits_cleanly(make_cluster: MakeCluster) -> None:
    # The transfer may take an election timeout, so a long one keeps it from failing on a busy machine.
    with make_cluster(3, flags=["--election-timeout=10000"]) as cluster:
        leader = cluster.wait_leader()
        put(cluster, b"key", b"value", leader)
        assert leader.stop() == 0
        assert "transferring leadership" in leader.log()
        assert "leadership transfer failed" not in leader.log()
        new = cluster.leader()
        assert new is not None, "the leader exited before it had a successor"
        assert get(cluster, b"key", new) == b"value"
        assert "Traceback" not in leader.log()


def test_paused_leader_serves_no_stale_read_after_it_resumes(make_cluster: MakeCluster) -> None:
    """Scenario S-39: after a pause, a leader must confirm its leadership before it serves a read."""
    with make_cluster(3) as cluster:
        leader = cluster.wait_leader()
        put(cluster, b"key", b"old", leader)
        others = [member for member in cluster.members if member is not leader]
        os.kill(leader.pid, signal.SIGSTOP)
        try:
            wait_for(lambda: leads_one_of(others), "another leader")
            put(cluster, b"key", b"new", others[0])
        finally:
            os.kill(leader.pid, signal.SIGCONT)
        assert get(cluster, b"key", leader) == b"new"


def leads_one_of(members: list[Member]) -> bool:
    statuses = [member.status() for member in members]
    return any(status is not None and status.leader == status.header.member_id for status in statuses)


def test_start_after_a_clean_stop_needs_no_log_replay(make_cluster: MakeCluster) -> None:
    """A clean stop flushes the store, so the next start finds every entry applied."""
    with make_cluster(1) as cluster:
        [member] = cluster.members
        for number in range(20):
            put(cluster, f"k{number}".encode(), b"v")
        applied = wait_for(member.status, "status").raftAppliedIndex
        assert member.stop() == 0
        member.start()
        member.wait_ready()
        assert f'"applied": {applied}' in member.log()


def test_member_without_a_quorum_exits_cleanly_on_sigterm(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3)
    alone = cluster.members[0]
    alone.start()
    wait_for(lambda: '"listening"' in alone.log(), "its port")
    assert "ready to serve" not in alone.log()
    assert alone.stop() == 0
    assert "Traceback" not in alone.log()


def test_a_crash_in_native_code_leaves_a_traceback_in_the_log(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1)
    cluster.start()
    [member] = cluster.members
    os.kill(member.pid, signal.SIGSEGV)
    member.wait_exit()
    assert "Fatal Python error: Segmentation fault" in member.log()
    assert "member/app.py" in member.log()


def test_a_member_serves_with_its_standard_error_closed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1)
    [member] = cluster.members
    member.wrapper = ["sh", "-c", 'exec "$@" 2>&-', "sh"]
    member.arguments.append("--log-format=json")
    member.start()
    request = rpc_pb2.PutRequest(key=b"key")
    assert cluster.kv(member).Put(request, timeout=30, wait_for_ready=True).header.revision == 2

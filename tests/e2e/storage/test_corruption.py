"""Tests that a corrupt value in a stopped member's database is detected at its start, and by the leader."""

import json
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import ClientError
from kvstore.pb import peer_pb2_grpc, rpc_pb2_grpc, tasks_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import CheckRequest, CheckResponse
from kvstore.pb.tasks_pb2 import Task, TaskGetRequest, TaskSubmitRequest
from tests.e2e.calls import alarms, maintenance, refusal
from tests.e2e.command_line import kvctl, tool
from tests.e2e.startup_failures import flip_bits_of_tables
from tests.support.cluster import READY, Cluster, Member
from tests.support.waiting import wait_for

# Runs in a separate process, because RocksDB's threads do not shut down cleanly if a test fails.
FLIP = """
import sys
from pathlib import Path
from kvstore.store.state.mvcc.engine import Engine
engine = Engine(Path(sys.argv[1]))
batch = engine.batch()
for kind in sys.argv[2]:
    low = kind.encode()
    row, value = next(row for row in engine.scan(low, low + b"\\xff").rest() if b"right" in row[1])
    batch.put(row, value.replace(b"right", b"wrong"))
engine.write(batch)
import asyncio
asyncio.run(engine.flush())
"""


def flip(member: Member, kind: str) -> None:
    """Corrupt k0's value in the `latest` table (kind "l"), in `events` ("e"), or consistently in both ("el")."""
    state = member.data_dir / (member.data_dir / "CURRENT").read_text().split()[1]
    subprocess.run([sys.executable, "-c", FLIP, str(state), kind], check=True, timeout=60)


def removed(leader: Member, member_id: int) -> bool:
    """Try to remove the member and return whether that worked. It fails while the leader considers the member alive."""
    cluster = rpc_pb2_grpc.ClusterStub(leader.channel)
    return not refusal(cluster.MemberRemove, pb.MemberRemoveRequest(ID=member_id))


class Busy:
    """A writer and a reader, each with a client that knows all members."""

    def __init__(self, endpoints: list[str]) -> None:
        self.errors: list[str] = []
        self._endpoints = endpoints
        self._rounds = [0, 0]
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(2)]

    def _run(self, number: int) -> None:
        with SyncClient(self._endpoints, timeout=30) as client:
            while not self._stopping.wait(0.01):
                try:
                    if number:
                        client.put("busy", str(self._rounds[1]))
                    elif client.get("k1").value != b"right":
                        self.errors.append("a wrong value")
                except ClientError as error:
                    self.errors.append(repr(error))
                self._rounds[number] += 1

    def wait_more(self) -> None:
        """Wait until the writer and the reader have each made three more requests."""
        wanted = [rounds + 3 for rounds in self._rounds]
        wait_for(lambda: all(map(int.__ge__, self._rounds, wanted, strict=False)), "the writer and the reader go on")

    def __enter__(self) -> Busy:
        for thread in self._threads:
            thread.start()
        self.wait_more()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()


def filled(cluster: Cluster) -> None:
    for number in range(20):
        cluster.kv().Put(pb.PutRequest(key=b"k%d" % number, value=b"right"), timeout=5)


@pytest.mark.parametrize("kind", ["l", "el"])
def test_corrupt_member_fails_its_initial_check_and_exits(tmp_path: Path, kind: str) -> None:
    with Cluster(3, tmp_path, flags=["--feature-gates=InitialCorruptCheck=true"]) as cluster:
        filled(cluster)
        cluster.wait_leader()
        damaged = cluster.members[2]
        assert damaged.stop() == 0
        flip(damaged, kind)
        damaged.start()
        assert damaged.wait_exit() == 1
        assert "found data inconsistency with peers" in damaged.log()
        assert ("it differs from that of m1, m2" if kind == "el" else "rows are inconsistent") in damaged.log()
        # The other members are unaffected, and one of them can restart while the corrupt member is down.
        assert cluster.members[0].stop() == 0
        cluster.members[0].start()
        cluster.members[0].wait_ready()
        assert alarms(cluster.members[0]) == []


@pytest.mark.parametrize("kind", ["el", "q"])
def test_without_a_majority_nothing_stops_and_the_operator_names_the_good_member(tmp_path: Path, kind: str) -> None:
    with Cluster(2, tmp_path, flags=["--corrupt-check-time=300ms", "--repair-from-peers"]) as cluster:
        filled(cluster)
        damaged, healthy = cluster.members
        submission = TaskSubmitRequest(tasks=[Task(id="a", payload=b"right")])
        tasks_pb2_grpc.TasksStub(damaged.channel).Submit(submission, timeout=10)
        assert damaged.stop() == 0
        flip(damaged, kind)
        damaged.start()
        damaged.wait_ready()
        assert healthy.stop() == 0
        healthy.arguments += ["--feature-gates=InitialCorruptCheck=true"]
        healthy.start()
        healthy.wait_ready()
        wait_for(lambda: alarms(healthy) == [(0, pb.AlarmType.CORRUPT)], "the alarm")
        for member in cluster.members:
            cluster.kv(member).Put(pb.PutRequest(key=b"x"), timeout=10)
        found = kvctl(cluster, "check", "--repair")
        assert (found.returncode, b"--repair --from" in found.stderr) == (1, True), found

        wait_for(lambda: kvctl(cluster, "check", "--repair", "--from", healthy.name).returncode == 0, "a repair begins")
        wait_for(lambda: damaged.log().count(READY) == 2, "it serves again", 60)
        wait_for(lambda: alarms(healthy) == [], "the alarm is cleared")
        with SyncClient(damaged.client_url, timeout=30) as client:
            assert (client.get("k0").value, client.tasks.get("a").payload) == (b"right", b"right")


def test_a_corrupt_task_raises_the_alarm_and_kvctl_check_repairs_it(tmp_path: Path) -> None:
    with Cluster(3, tmp_path, flags=["--corrupt-check-time=300ms"]) as cluster:
        leader = cluster.wait_leader()
        task = Task(id="a", payload=b"right")
        tasks_pb2_grpc.TasksStub(leader.channel).Submit(TaskSubmitRequest(tasks=[task]), timeout=10)
        damaged = next(member for member in cluster.members if member is not leader)
        # Wait until this member has the task
        tasks_pb2_grpc.TasksStub(damaged.channel).Get(TaskGetRequest(id="a"), timeout=10)
        assert damaged.stop() == 0
        flip(damaged, "q")
        damaged.start()
        damaged.wait_ready()
        expected = [(damaged.member_id, pb.AlarmType.CORRUPT)]
        wait_for(lambda: alarms(leader) == expected, "the alarm")
        found = kvctl(cluster, "check")
        assert (found.returncode, found.stdout.count(b"alarm: CORRUPT")) == (1, 1), found
        # The command fails until every member has reconnected to the one that restarted.
        wait_for(lambda: kvctl(cluster, "check", "--repair").returncode == 0, "the repair begins")
        wait_for(lambda: damaged.log().count(READY) == 2, "it serves again", 60)
        wait_for(lambda: alarms(leader) == [], "the alarm is cleared")
        with SyncClient(damaged.client_url, timeout=30) as client:
            assert client.tasks.get("a").payload == b"right"


def pay_if_right(cluster: Cluster, member: Member) -> None:
    """Run a txn that creates a revision on all members but those whose k0 is wrong."""
    compare = pb.Compare(key=b"k0", target=pb.Compare.VALUE, value=b"right")
    txn = pb.TxnRequest(compare=[compare], success=[pb.RequestOp(request_put=pb.PutRequest(key=b"paid"))])
    assert cluster.kv(member).Txn(txn, timeout=10).succeeded


def test_member_that_a_wrong_value_has_left_a_revision_behind_is_found_and_repaired(tmp_path: Path) -> None:
    with Cluster(3, tmp_path, flags=["--corrupt-check-time=300ms"]) as cluster:
        filled(cluster)
        leader = cluster.wait_leader()
        damaged = next(member for member in cluster.members if member is not leader)
        cluster.kv(damaged).Range(pb.RangeRequest(key=b"k0"), timeout=10)  # waits until it has the keys
        assert damaged.stop() == 0
        flip(damaged, "el")
        pay_if_right(cluster, leader)
        damaged.start()
        damaged.wait_ready()
        wait_for(lambda: alarms(leader) == [(damaged.member_id, pb.AlarmType.CORRUPT)], "the alarm")

        repair = ("check", "--repair", f"--endpoints={leader.client_url}")
        wait_for(lambda: tool("kvctl", *repair).returncode == 0, "the repair begins")
        wait_for(lambda: damaged.log().count(READY) == 2 and alarms(leader) == [], "it serves again", 60)
        with SyncClient(damaged.client_url, timeout=30) as client:
            assert client.get("paid").count == 1


def test_named_member_repairs_one_that_is_a_revision_behind(tmp_path: Path) -> None:
    with Cluster(2, tmp_path, flags=["--corrupt-check-time=0"]) as cluster:
        filled(cluster)
        damaged, healthy = cluster.members
        assert damaged.stop() == 0
        flip(damaged, "el")
        damaged.start()
        damaged.wait_ready()
        pay_if_right(cluster, healthy)

        repair = ("check", "--repair", f"--from={healthy.name}", f"--endpoints={healthy.client_url}")
        wait_for(lambda: tool("kvctl", *repair).returncode == 0, "the repair begins")
        wait_for(lambda: damaged.log().count(READY) == 2, "it serves again", 60)
        with SyncClient(damaged.client_url, timeout=30) as client:
            assert client.get("paid").count == 1


@pytest.mark.parametrize("kind", ["l", "el"])
def test_the_leader_detects_the_corrupt_member(tmp_path: Path, kind: str) -> None:
    with Cluster(3, tmp_path, flags=["--corrupt-check-time=300ms"]) as cluster:
        filled(cluster)
        leader = cluster.wait_leader()
        damaged = next(member for member in cluster.members if member is not leader)
        assert damaged.stop() == 0
        flip(damaged, kind)
        damaged.start()
        damaged.wait_ready()
        expected = [(damaged.member_id, pb.AlarmType.CORRUPT)]
        wait_for(lambda: alarms(leader) == expected, "the alarm")
        kv = cluster.kv(damaged)
        stale = pb.RangeRequest(key=b"k0", serializable=True)
        wait_for(lambda: "is corrupt: its data differs" in (refusal(kv.Range, stale) or ""), "a refusal")
        with pytest.raises(urllib.error.HTTPError) as unhealthy:
            urllib.request.urlopen(f"{damaged.client_url}/health", timeout=5)
        assert json.loads(unhealthy.value.read()) == {"health": "false", "reason": "ALARM CORRUPT"}
        with pytest.raises(urllib.error.HTTPError) as unready:
            urllib.request.urlopen(f"{damaged.client_url}/readyz", timeout=5)
        assert b"[-]data_corruption failed: alarm activated: CORRUPT" in unready.value.read()
        with pytest.raises(urllib.error.HTTPError, match="503"):
            urllib.request.urlopen(f"{damaged.client_url}/v3/kv/range", b'{"key": "azA="}', timeout=5)

        assert urllib.request.urlopen(f"{leader.client_url}/readyz", timeout=5).read() == b"ok\n"
        with SyncClient([damaged.client_url, leader.client_url], timeout=30) as client:
            client.put("x", "the others serve")
            assert client.get("k0").value == b"right"

        damaged.kill()
        wait_for(lambda: removed(leader, expected[0][0]), f"{damaged.name} is removed")
        wait_for(lambda: alarms(leader) == [], "the alarm of the removed member is cleared")


def wrong(cluster: Cluster) -> dict[str, list[bytes]]:
    """Run a consistency check once all members can be compared, and return the wrong keys by member name."""
    stub = peer_pb2_grpc.PeersStub(cluster.running[0].channel)

    def compared() -> CheckResponse | None:
        answer: CheckResponse = stub.Check(CheckRequest(), timeout=30)
        return None if any(one.error for one in answer.members) else answer

    found = wait_for(compared, "all members are compared")
    assert not found.disputed
    return {one.member.name: list(one.wrong) for one in found.members if one.wrong}


def test_kvctl_check_reports_the_corrupt_member_and_keys_and_repairs_them(tmp_path: Path) -> None:
    with Cluster(3, tmp_path, flags=["--corrupt-check-time=0"]) as cluster:
        filled(cluster)
        damaged = cluster.members[1]
        assert damaged.stop() == 0
        flip(damaged, "el")
        damaged.start()
        damaged.wait_ready()
        raised = pb.AlarmRequest(
            action=pb.AlarmRequest.ACTIVATE, memberID=damaged.member_id, alarm=pb.AlarmType.CORRUPT
        )
        maintenance(damaged).Alarm(raised, timeout=5)
        found = kvctl(cluster, "check")
        assert found.returncode == 1
        assert [line[:10] for line in found.stdout.splitlines() if b'wrong: "k0"' in line] == [b"member: m2"], found
        assert b"wrong" not in found.stdout.replace(b'wrong: "k0"', b"", 1)
        assert kvctl(cluster, "job", "run", "check").stdout == found.stdout
        assert kvctl(cluster, "check", "--repair").returncode == 0
        wait_for(lambda: damaged.log().count(READY) == 2, "it serves again", 60)
        wait_for(lambda: alarms(cluster.members[0]) == [], "the alarm ends")
        assert not wrong(cluster)


def test_a_corrupt_member_is_repaired_while_the_others_serve(tmp_path: Path) -> None:
    flags = ["--corrupt-check-time=300ms", "--repair-from-peers"]
    with Cluster(3, tmp_path, flags=flags) as cluster:
        filled(cluster)
        cluster.wait_leader()
        damaged = cluster.members[2]
        assert damaged.stop() == 0
        flip(damaged, "el")
        with Busy(cluster.endpoints) as busy:
            damaged.start()
            wait_for(lambda: damaged.log().count(READY) == 2, "it serves again", 60)
            busy.wait_more()
        assert busy.errors == []
        assert "this member is repaired" in damaged.log()
        assert '"first_keys": ["k0"]' in "".join(member.log() for member in cluster.members)
        assert not wrong(cluster)
        assert alarms(damaged) == []
        # Corruption that RocksDB itself detects is repaired before the member serves at all.
        assert damaged.stop() == 0
        flip_bits_of_tables(damaged)
        damaged.start()
        damaged.wait_ready()
        assert "copied the state of another member" in damaged.log()
        assert not wrong(cluster)

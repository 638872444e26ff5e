"""Makes real members crash, stall or hit an error at each failpoint under load, and then checks the history.

Crashes during apply, store writes and flushes are scenario S-43, and crashes between compaction slices are S-45.

The test finds out which failpoints a member reaches by arming all of them with `off`, which counts hits. A failpoint
that no member reaches must be listed in START or ELSEWHERE and have its own test, so that no test passes vacuously.
"""

import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

import kvstore.common.failpoints  # noqa: F401  # declares its points
from kvstore.operations.debug.trace import chosen, read_trace
from kvstore.pb import history_pb2, history_pb2_grpc, rpc_pb2, rpc_pb2_grpc
from raft.failpoints import PANIC_EXIT, POINTS
from tests.e2e.calls import page
from tests.e2e.failpoints import ERASING, HELPER, LEASES, MEMBERSHIP, RECEIVER, SENDER
from tests.e2e.faults.recovery import check_history, write
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.consistency.agreement import check_members
from tests.support.consistency.history import Workload
from tests.support.waiting import wait_for

# Failpoints that a member reaches when it starts on an empty directory.
START = [
    "startBeforeIdentity",
    "startBeforeReplay",
    "snapshotBeforeCurrent",
    "snapshotAfterCurrent",
    "walBeforeSegment",
    "walAfterSegment",
    "walAfterReset",
]
FORGETTING = ["compactBeforeBatch", "compactAfterBatch", "compactBeforeFinish"]
ELSEWHERE = [*ERASING, *HELPER, *SENDER, *RECEIVER, *MEMBERSHIP, *LEASES, *FORGETTING]
CHOSEN = [
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "walBeforeSync",
    "raftAfterSave",
    "raftBeforeFollowerSend",
    "applyBeforeCommit",
    "applyAfterCommit",
    "flushAfter",
]  # tested in every run: one failpoint for each guarantee that a crash could break


def compact(cluster: Cluster, workload: Workload) -> None:
    """Write a key and compact at its revision, so that the compaction has something to remove."""
    revision = write(cluster)
    workload.history.compact_revision = max(workload.history.compact_revision, revision)
    with suppress(grpc.RpcError):
        cluster.kv().Compact(rpc_pb2.CompactionRequest(revision=revision), timeout=2)


def delete_many(cluster: Cluster, _: Workload) -> None:
    """Write many keys and delete them in one request, which is large enough to be applied in slices."""
    with suppress(grpc.RpcError):
        for start in range(0, 3072, 128):
            puts = [
                rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"many/%04d" % number, value=b"v" * 100))
                for number in range(start, start + 128)
            ]
            cluster.kv().Txn(rpc_pb2.TxnRequest(success=puts), timeout=5)
        cluster.kv().DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"many/", range_end=b"many0"), timeout=5)


def defragment(cluster: Cluster, _: Workload) -> None:
    for member in cluster.members:
        with suppress(grpc.RpcError):
            rpc_pb2_grpc.MaintenanceStub(member.channel).Defragment(rpc_pb2.DefragmentRequest(), timeout=5)


def watch_past(cluster: Cluster, _: Workload) -> None:
    """The workload's own watches start too seldom for a member to be sure of three in time."""
    create = rpc_pb2.WatchCreateRequest(key=b"unwritten", start_revision=1)
    for member in cluster.members:
        with suppress(grpc.RpcError):
            requests = iter([rpc_pb2.WatchRequest(create_request=create)])
            call = rpc_pb2_grpc.WatchStub(member.channel).Watch(requests, timeout=5)
            next(call)
            call.cancel()


TRIGGERS: dict[str, Callable[[Cluster, Workload], None]] = {
    **dict.fromkeys(FORGETTING, compact),
    "applyBeforeSpill": delete_many,
    "defragBeforeMerge": defragment,
    "defragWhileMerging": defragment,
    "watchBeforeSync": watch_past,
}


class Crashes:
    """A cluster under load whose members crash at failpoints, one at a time, and are restarted."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.workload = Workload({one.name: one.target for one in cluster.members}, 1, pause=0.02)
        self._turn = 0

    def hits(self) -> dict[str, list[Member]]:
        """Return the members that have hit each failpoint. Hits are counted after `count` has armed all with `off`."""
        found: dict[str, list[Member]] = {}
        for member in self.cluster.members:
            for point in member.admin(do="failpoints")["failpoints"]:
                if point["hits"]:
                    found.setdefault(point["name"], []).append(member)
        return found

    def count(self) -> None:
        for member in self.cluster.members:
            for name in POINTS:
                member.arm(name, "off")

    def crash_at(self, name: str) -> None:
        """Crash one member that reaches the failpoint, check that the others accept a write, and restart the member."""
        trigger = TRIGGERS.get(name)

        def passing() -> list[Member]:
            if trigger is not None:
                trigger(self.cluster, self.workload)
            return self.hits().get(name, [])

        self.count()
        members = wait_for(passing, f"somebody passes {name}")
        self._turn += 1
        victim = members[self._turn % len(members)]
        victim.arm(name, f"{self._turn % 3}*off->1*panic")

        def ended() -> bool:
            if trigger is not None and victim.running:
                trigger(self.cluster, self.workload)
            return not victim.running

        wait_for(ended, f"{victim.name} ends at {name}")
        assert victim.wait_exit() == PANIC_EXIT, victim.log()[-3000:]
        assert f"failpoint {name}: panic" in victim.log()
        write(self.cluster)
        victim.start()
        victim.wait_ready()

    def check(self) -> None:
        self.workload.stop_clients()
        self.workload.stop(write(self.cluster))
        assert self.workload.written > 100, "too few writes to show anything"
        check_history(self.workload.history, check_members(self.cluster))


def crash(cluster: Cluster, names: list[str]) -> None:
    crashes = Crashes(cluster)
    crashes.workload.start()
    for name in names:
        crashes.crash_at(name)
    crashes.check()


# These flags make flushes, segment rollovers and log compactions frequent.
FLAGS = ["--snapshot-count=50", "--snapshot-catchup-bytes=20000", "--log-segment-bytes=60000"]


def test_history_is_consistent_after_crashes_at_the_main_failpoints(make_cluster: Callable[..., Cluster]) -> None:
    with make_cluster(3, flags=FLAGS, admin=True) as cluster:
        crash(cluster, CHOSEN)


def test_members_agree_after_crashes_while_history_is_pruned(make_cluster: Callable[..., Cluster]) -> None:
    """The members agree on the remaining history, however far each had pruned when it crashed."""
    with make_cluster(3, flags=FLAGS, admin=True) as cluster:
        crashes = Crashes(cluster)
        nothing = history_pb2.HistoryBudgetRequest(budget=history_pb2.HistoryBudget(bytes=0))
        history_pb2_grpc.HistoryStub(cluster.wait_leader().channel).Budget(nothing, timeout=30)
        for name in FORGETTING:
            crashes.crash_at(name)
        assert check_members(cluster).events_of(2) == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_history_is_consistent_after_crashes_at_all_other_failpoints(make_cluster: Callable[..., Cluster]) -> None:
    with make_cluster(3, flags=FLAGS, admin=True) as cluster:
        crash(cluster, [name for name in POINTS if name not in {*CHOSEN, *START, *ELSEWHERE}])


def test_listed_failpoints_exist() -> None:
    assert {*CHOSEN, *START, *ELSEWHERE, *TRIGGERS} <= set(POINTS)


@pytest.mark.long
@pytest.mark.parametrize("name", START)
def test_member_recovers_from_a_crash_during_its_first_start(make_cluster: Callable[..., Cluster], name: str) -> None:
    cluster = make_cluster(1)
    member = cluster.members[0]
    member.environment["KVSTORE_FAILPOINTS"] = f"{name}=panic"
    member.start()
    assert member.wait_exit() == PANIC_EXIT, member.log()[-3000:]
    del member.environment["KVSTORE_FAILPOINTS"]
    cluster.start()
    write(cluster)


# Errors and stalls


def test_s08_a_leader_whose_save_hangs_loses_leadership(make_cluster: Callable[..., Cluster]) -> None:
    """Scenario S-08: the event loop runs, but the disk hangs. Another member is elected, and the old leader
    follows it.
    """
    cluster = make_cluster(3, admin=True)
    traces = [member.log_path.with_suffix(".jsonl") for member in cluster.members]
    for member, trace in zip(cluster.members, traces, strict=True):
        member.arguments.append(f"--raft-trace={trace}")
    with cluster:
        leader = cluster.wait_leader()
        term = wait_for(leader.status, "a status").raftTerm
        leader.arm("raftBeforeSave", "1*sleep(3000)")
        asked = ask(leader)
        other = cluster.wait_leader(other_than=leader, timeout=15)
        assert write(cluster)
        assert wait_for(other.status, "a status").raftTerm > term
        wait_for(lambda: _follows(leader, other), "the old leader follows")
        asked.cancel()
        check_members(cluster)
        events, strange = read_trace(traces)
        assert not strange
        elected = [event.node for event in chosen(events, [], 0, None, ["became leader"])]
        assert [elected[0], elected[-1]] == [f"n{leader.member_id:x}", f"n{other.member_id:x}"]


def ask(member: Member) -> Any:
    """Start a put and return its future without waiting. The put is cancelled when the future is dropped."""
    put: Any = rpc_pb2_grpc.KVStub(member.channel).Put
    return put.future(rpc_pb2.PutRequest(key=b"asked", value=b"v"), timeout=30)


def _follows(member: Member, leader: Member) -> bool:
    status = member.status()
    return status is not None and status.leader == leader.member_id


def test_a_leader_whose_process_stalls_loses_leadership(make_cluster: Callable[..., Cluster]) -> None:
    """Scenarios S-08, S-39: after the whole process has stalled, the old leader serves no stale read and becomes a
    follower.
    """
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        leader.arm("walBeforeSync", "1*sleep(3000)")  # the fsync runs on the event loop, so everything stalls
        asked = ask(leader)
        other = cluster.wait_leader(other_than=leader, timeout=15)
        revision = write(cluster)
        read = rpc_pb2.RangeRequest(key=b"probe")
        wait_for(lambda: _follows(leader, other), "the old leader follows")
        # After a slow fsync, the sleep is in a thread. The member then notices its stall, and refuses reads meanwhile.
        wait_for(lambda: page(leader, "/readyz/fitness") == "ok\n", "the old leader is fit")
        answer = cluster.kv(leader).Range(read, timeout=10)
        assert answer.header.revision >= revision
        asked.cancel()


@pytest.mark.parametrize(
    "name",
    [
        "walBeforeSync",
        *[pytest.param(name, marks=pytest.mark.long) for name in ("walBeforeWrite", "storeBeforeWrite", "flushBefore")],
    ],
)
def test_disk_error_makes_the_member_exit(make_cluster: Callable[..., Cluster], name: str) -> None:
    """Scenario S-50: a failed fsync is never retried. The other members continue, and acknowledged writes survive a
    restart.
    """
    with make_cluster(3, flags=FLAGS, admin=True) as cluster:
        member = cluster.wait_leader()
        revision = write(cluster)
        member.arm(name, "1*error")
        ended = time.monotonic() + 30
        while member.running and time.monotonic() < ended:
            revision = write(cluster)
        assert member.wait_exit() == 1, member.log()[-3000:]
        assert "the disk failed" in member.log() or "cannot write" in member.log() or "failed" in member.log()
        member.start()
        member.wait_ready()
        assert write(cluster) > revision
        check_members(cluster)


def test_broken_peer_streams_are_reopened(make_cluster: Callable[..., Cluster]) -> None:
    with make_cluster(3, admin=True) as cluster:
        for member in cluster.members:
            member.arm("peerBeforeWrite", "2%error")
            member.arm("peerAfterRead", "2%error")
        for _ in range(40):
            write(cluster)
        assert all(member.running for member in cluster.members)
        for member in cluster.members:
            member.admin(do="clear")
        check_members(cluster)


def test_slow_apply_delays_only_its_own_member(make_cluster: Callable[..., Cluster]) -> None:
    """While a follower's apply task sleeps, heartbeats continue and no election starts."""
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        term = wait_for(leader.status, "a status").raftTerm
        follower = next(member for member in cluster.members if member is not leader)
        follower.arm("raftBeforeApply", "sleep(300)")
        for _ in range(20):
            write(cluster)
        follower.disarm("raftBeforeApply")
        check_members(cluster)
        assert wait_for(leader.status, "a status").raftTerm == term


@pytest.mark.long
def test_s53_watchers_that_catch_up_slowly_skip_no_event(make_cluster: Callable[..., Cluster]) -> None:
    """Scenario S-53: watches catch up slowly during writes and compactions. Each gets every event or a compaction
    error.
    """
    with make_cluster(3, admin=True) as cluster:
        crashes = Crashes(cluster)
        for member in cluster.members:
            member.arm("watchBeforeSync", "50%sleep(300)")
            member.arm("watchBeforeNotify", "2%sleep(20)")
        crashes.workload.start()
        for _ in range(8):
            compact(cluster, crashes.workload)
            time.sleep(0.4)
        assert any(one["fired"] for one in cluster.members[0].admin(do="failpoints")["failpoints"])
        for member in cluster.members:
            member.admin(do="clear")
        crashes.check()


def test_unknown_failpoint_name_prevents_startup(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvstore", "serve", f"--data-dir={tmp_path / 'data'}"],
        env={**clean_environment(), "KVSTORE_FAILPOINTS": "walBeforSync=panic"},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 1
    assert "similar names: walBeforeSync" in done.stderr

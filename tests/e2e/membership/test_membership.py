"""Changes the membership of five real members under load, and then checks their data.

A member that has missed more than the log holds catches up from a snapshot. A learner is added, also from a snapshot,
and promoted. Another member is removed, and leadership is transferred. Writes may fail only during the transfer, the
members must agree at the end, and no acknowledged write may be lost.

The test suite runs the small size. Before a release, run
`python -m tests.e2e.membership.test_membership [--mib 1024]`, which prints its figures.
"""

import argparse
import json
import random
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for
from tests.support.writer import Writer, gap

VALUE_BYTES = 64 * 1024
SMALL_MIB, BIG_MIB = 16, 1024  # MiB written while a member is down
FLAGS = ["--snapshot-count=500", "--snapshot-catchup-entries=100", "--snapshot-catchup-bytes=4194304"]
WRITERS = 4
IN_FLIGHT = 16  # concurrent puts of large values
LEADER_CHANGE_SECONDS = 5.0  # writes may fail for this long after a leadership transfer is requested
LONG_SECONDS = 300.0  # timeout for steps whose duration grows with the data size


@dataclass
class Figures:
    """The measurements of one run."""

    values_mib: int
    filled: float = 0.0  # durations are in seconds
    brought_back: float = 0.0
    snapshot_bytes: int = 0
    learner_ready: float = 0.0
    promoted: float = 0.0
    removed: float = 0.0
    transfer_gap: float = 0.0
    transfer_failed: int = 0  # writes that failed during the leadership transfer
    writes: int = 0
    longest_gap: float = 0.0
    took: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.values_mib} MiB of {VALUE_BYTES // 1024} KiB values written in {self.filled:.1f} s\n"
            f"member back by a snapshot of {self.snapshot_bytes / (1 << 20):.0f} MiB in {self.brought_back:.1f} s\n"
            f"learner added and ready in {self.learner_ready:.1f} s, promoted in {self.promoted:.1f} s\n"
            f"member removed in {self.removed:.1f} s\n"
            f"leader moved: {self.transfer_gap * 1000:.0f} ms without a write, {self.transfer_failed} failed\n"
            f"{self.writes:,} small writes acknowledged in {self.took:.0f} s, none failed otherwise; "
            f"the longest gap was {self.longest_gap * 1000:.0f} ms"
        )


def run(cluster: Cluster, mib: int) -> Figures:
    """Perform all membership changes in sequence under a continuous write load, and return the measurements."""
    figures = Figures(mib)
    leader = cluster.wait_leader()
    away, leaves, first, second = [member for member in cluster.members if member is not leader]
    stubs = [cluster.kv(member) for member in (leader, first, second)]  # the members that stay up throughout
    writers = [Writer(stubs, number) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    began = time.monotonic()
    try:
        away.kill()
        last = wait_for(leader.status, "the leader's status").raftIndex
        figures.filled = timed(lambda: fill(cluster, mib))
        figures.brought_back = timed(lambda: bring_back(cluster, away, last))
        figures.snapshot_bytes = snapshot_bytes(away)
        figures.learner_ready, figures.promoted = add_and_promote(cluster)
        figures.removed = timed(lambda: remove(cluster, leaves))
        moved = transfer(cluster, first)
        time.sleep(1)  # keep writing under the new leader
    finally:
        for writer in writers:
            writer.stop()
    figures.took = time.monotonic() - began
    times = sorted([one for writer in writers for one in writer.answered])
    figures.transfer_gap = gap([one for one in times if moved - 1 < one < moved + LEADER_CHANGE_SECONDS])
    figures.longest_gap = gap(times)
    figures.writes = len(times)
    figures.transfer_failed = check_failures(writers, moved)
    check_end(cluster, writers, figures.writes)
    return figures


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def fill(cluster: Cluster, mib: int) -> None:
    """Write `mib` MiB of distinct large values, several at a time."""
    tail = random.Random(mib).randbytes(VALUE_BYTES - 8)  # random, so that it is incompressible
    stub: Any = cluster.kv(cluster.wait_leader())
    waiting: list[Any] = []
    for number in range(mib * (1 << 20) // VALUE_BYTES):
        put = rpc_pb2.PutRequest(key=b"large/%06d" % number, value=number.to_bytes(8, "big") + tail)
        waiting.append(stub.Put.future(put, timeout=120))
        if len(waiting) >= IN_FLIGHT:
            waiting.pop(0).result()
    for one in waiting:
        one.result()


def bring_back(cluster: Cluster, away: Member, last: int) -> None:
    """Restart the member `away` and wait until it has caught up.

    Its log ends at index `last` at most. The leader's log must first be compacted beyond that, to force a snapshot.
    """
    leader = cluster.wait_leader()
    wait_for(lambda: leader.admin(do="status")["raft"]["first_index"] > last + 1, "a shorter log", LONG_SECONDS)
    target = wait_for(cluster.wait_leader().status, "the leader's status").raftIndex
    away.start()
    away.wait_ready(LONG_SECONDS)

    def caught_up() -> bool:
        status = away.status()
        return status is not None and status.raftAppliedIndex >= target

    wait_for(caught_up, f"{away.name} at {target}", LONG_SECONDS)
    assert "installed a snapshot" in away.log(), "it came back without a snapshot: this run shows nothing"


def snapshot_bytes(away: Member) -> int:
    """Return the size of the last snapshot that the member fetched from followers, or 0 if the leader sent it."""
    lines = [json.loads(line) for line in away.log().splitlines() if "fetched a snapshot" in line]
    return sum(lines[-1]["bytes_by_member"].values()) if lines else 0


def add_and_promote(cluster: Cluster) -> tuple[float, float]:
    """Add a learner and promote it. Return the seconds that each of the two steps took."""
    began = time.monotonic()
    learner = cluster.add_member(learner=True)
    learner.start()
    learner.wait_ready(LONG_SECONDS)
    ready = time.monotonic() - began
    cluster.promote(learner, LONG_SECONDS)
    return ready, time.monotonic() - began - ready


def remove(cluster: Cluster, leaves: Member) -> None:
    """Remove the member, and wait until its process has logged the reason and exited."""
    cluster.remove_member(leaves)
    assert leaves.wait_exit() != 0
    assert "removed" in leaves.log(), leaves.log()[-3000:]


def transfer(cluster: Cluster, to: Member) -> float:
    """Transfer leadership to the member `to`, and return the time of the request."""
    to_id = to.member_id
    moved = time.monotonic()
    cluster.move_leader(to)
    assert wait_for(cluster.leader, "a leader").member_id == to_id
    return moved


# Checks


def check_failures(writers: list[Writer], moved: float) -> int:
    """Assert that writes failed only during the leadership transfer, and return how many did."""
    failed = [one for writer in writers for one in writer.failed]
    others = [text for at, text in failed if not moved - 0.1 < at < moved + LEADER_CHANGE_SECONDS]
    assert not others, f"{len(others)} writes failed, such as: {others[:3]}"
    return len(failed)


def check_end(cluster: Cluster, writers: list[Writer], writes: int) -> None:
    """Assert that the members agree and hold every acknowledged write."""
    assert writes > 100, "too few writes to show anything"
    assert len(cluster.members) == 5
    listed = cluster.members_stub().MemberList(rpc_pb2.MemberListRequest(), timeout=10).members
    assert {one.ID for one in listed} == {member.member_id for member in cluster.members}
    assert not any(one.isLearner for one in listed)

    def hashes() -> set[tuple[int, int, int]]:
        request = rpc_pb2.HashKVRequest()
        stubs = [rpc_pb2_grpc.MaintenanceStub(member.channel) for member in cluster.members]
        answers = [stub.HashKV(request, timeout=LONG_SECONDS) for stub in stubs]
        return {(one.hash, one.hash_revision, one.compact_revision) for one in answers}

    wait_for(lambda: len(hashes()) == 1, "equal hashes", LONG_SECONDS)
    for member in cluster.members:
        request = rpc_pb2.RangeRequest(key=b"load/", range_end=b"load0", serializable=True)
        found = {kv.key: kv.value for kv in cluster.kv(member).Range(request, timeout=60).kvs}
        for writer in writers:
            lost = [key for key, value in writer.acknowledged.items() if found.get(key) != value]
            assert not lost, f"{member.name} lost {len(lost)} acknowledged writes, such as {lost[:3]}"


@pytest.mark.timeout(300)
def test_membership_changes_under_load_lose_no_write(make_cluster: Callable[..., Cluster]) -> None:
    with make_cluster(5, flags=[*FLAGS, "--log-segment-bytes=1048576"], admin=True) as cluster:
        print(run(cluster, SMALL_MIB))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="tests.e2e.membership.test_membership", description="Run the large membership test and print its figures."
    )
    parser.add_argument("--mib", type=int, default=BIG_MIB, help="MiB of large values to write")
    parser.add_argument("--dir", type=Path, help="folder for the members' data; needs ten times --mib")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as scratch,
        Cluster(5, Path(scratch), flags=FLAGS, admin=True) as members,
    ):
        print(run(members, options.mib))

"""Tests `kvctl lock` and `kvctl elect` in the same queue as etcdctl's commands. All of them run as real processes."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import KVStub
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import environment, kvctl, program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

PATIENCE = 30.0

# A script that logs when it enters and leaves the critical section, and the lock key that it holds.
CRITICAL = """
import os, sys, time
def note(what):
    with open(sys.argv[1], "a") as journal:
        journal.write(f"{what} {sys.argv[2]} {os.environ['ETCD_LOCK_KEY']} {os.environ['ETCD_LOCK_REV']}\\n")
note("in"); time.sleep(0.05); note("out")
"""


STARTED: list[subprocess.Popen[str]] = []


@pytest.fixture(autouse=True)
def nobody_is_left() -> Iterator[None]:
    """Kill the processes that a test has started, so that a failed test leaves no waiters behind."""
    yield
    for process in STARTED:
        process.kill()
        process.wait()
    STARTED.clear()


def start(cluster: Cluster, tool: str, *arguments: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [program(tool), f"--endpoints={','.join(cluster.endpoints)}", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(ETCDCTL_API="3"),
    )
    STARTED.append(process)
    return process


def queued(cluster: Cluster, prefix: bytes) -> list[bytes]:
    """Return the keys under the prefix, oldest first."""
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        found = KVStub(channel).Range(
            pb.RangeRequest(
                key=prefix,
                range_end=prefix[:-1] + b"0",
                sort_order=pb.RangeRequest.ASCEND,
                sort_target=pb.RangeRequest.CREATE,
            )
        )
    return [kv.key for kv in found.kvs]


def finished(process: subprocess.Popen[str], code: int = 0) -> str:
    out, err = process.communicate(timeout=PATIENCE)
    assert process.returncode == code, (process.args, process.returncode, out, err)
    assert "Traceback" not in err
    return out


def test_kvctl_and_etcdctl_share_one_lock_queue(cluster: Cluster, tmp_path: Path) -> None:
    """The lock is exclusive and is granted in arrival order, whichever tool requests it."""
    journal = tmp_path / "journal"
    script = tmp_path / "critical.py"
    script.write_text(CRITICAL)
    holder = start(cluster, "etcdctl", "lock", "turns")
    assert holder.stdout is not None
    assert holder.stdout.readline().startswith("turns/")
    processes = []
    for number, tool in enumerate(["kvctl", "etcdctl", "kvctl", "kvctl", "etcdctl", "etcdctl"]):
        command = ["lock", "turns", "--", sys.executable, str(script), str(journal), str(number)]
        processes.append(start(cluster, tool, *command))
        wait_for(lambda wanted=number + 2: len(queued(cluster, b"turns/")) == wanted, f"{tool} does not wait")  # type: ignore[misc]
    keys = [key.decode() for key in queued(cluster, b"turns/")][1:]
    assert not journal.exists(), "in, while another one holds it"
    holder.send_signal(signal.SIGINT)
    finished(holder)
    for process in processes:
        finished(process)
    lines = [line.split() for line in journal.read_text().splitlines()]
    assert [line[:3] for line in lines] == [
        [what, str(number), key] for number, key in enumerate(keys) for what in ("in", "out")
    ]
    revisions = [int(line[3]) for line in lines]
    assert revisions == sorted(revisions)
    assert len(set(revisions)) == 6
    assert queued(cluster, b"turns/") == []


def test_lock_exits_with_the_exit_code_of_its_command(cluster: Cluster) -> None:
    assert kvctl(cluster, "lock", "x", "true").code == 0
    assert kvctl(cluster, "lock", "x", "--", "sh", "-c", "exit 7").code == 7
    assert kvctl(cluster, "lock", "x", "--", "sh", "-c", "kill -TERM $$").code == 128 + signal.SIGTERM
    kvctl(cluster, "lock", "x", "/nonexistent/program").failed(1, "/nonexistent/program: No such file")
    assert queued(cluster, b"x/") == [], "given back whatever became of it"
    kvctl(cluster, "lock", "x", "-w", "table").failed(2, "does not support -w table")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_releases_the_lock_or_leaves_the_queue(cluster: Cluster, number: signal.Signals) -> None:
    holder = start(cluster, "kvctl", "lock", "s")
    assert holder.stdout is not None
    key = holder.stdout.readline().strip().encode()
    waiter = start(cluster, "kvctl", "lock", "s", "true")
    wait_for(lambda: len(queued(cluster, b"s/")) == 2, "the second one waits")
    assert queued(cluster, b"s/")[0] == key
    waiter.send_signal(number)
    finished(waiter, 130)
    assert queued(cluster, b"s/") == [key], "a waiter leaves the queue"
    running = start(
        cluster, "kvctl", "lock", "t", "--", "sh", "-c", "trap 'exit 9' TERM; echo in; while :; do sleep 0.1; done"
    )
    assert running.stdout is not None
    assert running.stdout.readline() == "in\n"
    running.send_signal(signal.SIGTERM)
    finished(running, 9)
    holder.send_signal(number)
    finished(holder)
    assert queued(cluster, b"s/") == queued(cluster, b"t/") == []


def test_command_is_stopped_when_the_lock_is_lost(cluster: Cluster) -> None:
    """etcdctl differs: it lets the command keep running alongside the next holder's command."""
    process = start(cluster, "kvctl", "lock", "lost", "--", "sh", "-c", "echo $ETCD_LOCK_KEY; exec sleep 1000")
    assert process.stdout is not None
    lease = process.stdout.readline().strip().rpartition("/")[2]
    assert kvctl(cluster, "lease", "revoke", lease).code == 0
    process.wait(PATIENCE)
    assert process.returncode == 1
    assert process.stderr is not None
    assert process.stderr.read().startswith("Error: the lock was lost")


def test_loss_that_only_the_release_finds_fails_the_command(cluster: Cluster) -> None:
    delete = f'{program("kvctl")} --endpoints={cluster.endpoints[0]} del "$ETCD_LOCK_KEY" >/dev/null'
    kvctl(cluster, "lock", "gone", "--", "sh", "-c", delete).failed(1, "'gone' was lost before its block ended")


def test_ordinary_key_under_the_name_is_reported(cluster: Cluster) -> None:
    assert kvctl(cluster, "put", "orders/first", "paid").code == 0
    kvctl(cluster, "lock", "orders", "true").failed(1, "'orders/first' has no lease")
    kvctl(cluster, "elect", "orders", "me").failed(1, "'orders/first' has no lease")
    assert queued(cluster, b"orders/") == [b"orders/first"]


def test_kvctl_and_etcdctl_elect_one_leader(cluster: Cluster) -> None:
    observer = start(cluster, "kvctl", "elect", "boss", "-l")
    others = start(cluster, "etcdctl", "elect", "-l", "boss")
    first = start(cluster, "etcdctl", "elect", "boss", "one")
    wait_for(lambda: len(queued(cluster, b"boss/")) == 1, "the first one leads")
    second = start(cluster, "kvctl", "elect", "boss", "two")
    wait_for(lambda: len(queued(cluster, b"boss/")) == 2, "the second one waits")
    keys = [key.decode() for key in queued(cluster, b"boss/")]
    # Wait for both observers, because an observer that starts late would miss the first leader.
    for one in (observer, others):
        assert one.stdout is not None
        assert [one.stdout.readline() for _ in range(2)] == [f"{keys[0]}\n", "one\n"]
    first.send_signal(signal.SIGTERM)
    assert finished(first) == f"{keys[0]}\none\n"
    for one in (second, observer, others):
        assert one.stdout is not None
        assert [one.stdout.readline() for _ in range(2)] == [f"{keys[1]}\n", "two\n"]
    for one in (observer, others):
        one.kill()
        one.communicate()
    second.send_signal(signal.SIGINT)
    finished(second)
    assert queued(cluster, b"boss/") == []
    kvctl(cluster, "elect", "boss").failed(2, "either a proposal or --listen")

"""Tests `kvctl apply` and `history restore` as real processes: atomicity, races, kills and other clusters."""

import json
import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import SyncClient
from kvstore.embedded import Member
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import environment, kvctl, program, run

pytestmark = pytest.mark.slow

PATIENT = "--command-timeout=60s"


@pytest.fixture
def client(cluster: Cluster) -> Iterator[SyncClient]:
    with SyncClient(cluster.endpoints, timeout=60) as made:
        yield made


def source(file: Path, values: dict[str, str]) -> str:
    file.write_text(json.dumps(values))
    return str(file)


def stored(client: SyncClient, prefix: str) -> dict[str, str]:
    kvs = client.get(prefix, prefix=True).kvs
    return {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in kvs}


def run_to_the_end(cluster: Cluster, *arguments: str) -> None:
    """Run kvctl again if a repeat has overtaken a slow write. No response is kept for a write that counts many keys."""
    endpoints = f"--endpoints={','.join(cluster.endpoints)}"
    for _ in range(10):
        outcome = run("kvctl", endpoints, PATIENT, *arguments, timeout=300)
        if outcome.code == 0:
            break
        outcome.failed(3, "was applied at revision", "(its compares succeeded)", "too large to keep for a repeat")
    outcome.ok()


@contextmanager
def started(cluster: Cluster, *arguments: str, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Start kvctl with one endpoint, so that no repeat at another member ends it early."""
    command = [program("kvctl"), f"--endpoints={cluster.endpoints[0]}", PATIENT, *arguments]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment(), **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def test_watcher_sees_no_mixed_state(cluster: Cluster, client: SyncClient, tmp_path: Path) -> None:
    old = {f"{number:05}": "o" * 100 for number in range(5000)}
    new = {f"{number:05}": "n" * 100 for number in range(500, 5500)}
    seen: dict[str, str] = {}
    with client.watch("mixed/", prefix=True) as watch:
        for values in (old, new):
            run_to_the_end(cluster, "apply", source(tmp_path / "a.json", values), "--prefix=mixed/", "--yes")
            events = watch.next(timeout=60).events
            assert len({event.kv.mod_revision for event in events}) == 1
            for event in events:
                key = event.kv.key.decode().removeprefix("mixed/")
                if event.type == "DELETE":
                    del seen[key]
                else:
                    seen[key] = event.kv.value.decode()
            assert seen == values


def test_only_one_of_two_concurrent_applies_commits(cluster: Cluster, client: SyncClient, tmp_path: Path) -> None:
    names = ("first", "second")
    with ExitStack() as stack:
        keyboards = []
        processes = []
        for name in names:
            keyboard, terminal = pty.openpty()
            stack.callback(os.close, keyboard)
            stack.callback(os.close, terminal)
            command = ("apply", source(tmp_path / f"{name}.json", {name: "1"}), "--prefix=race/")
            processes.append(stack.enter_context(started(cluster, *command, stdin=terminal, stderr=subprocess.PIPE)))
            keyboards.append(keyboard)
        for process in processes:
            assert process.stderr is not None
            assert process.stderr.read(10) == b"Apply this"
        for keyboard in keyboards:
            os.write(keyboard, b"y\n")
        codes = [process.wait(60) for process in processes]
    assert sorted(codes) == [0, 1]
    assert stored(client, "race/") == {names[codes.index(0)]: "1"}


@pytest.mark.parametrize("count", [21_000, pytest.param(200_000, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_deleted_prefix_comes_back_although_kvctl_is_killed(
    cluster: Cluster, client: SyncClient, tmp_path: Path, count: int
) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no history")
    prefix = f"back{count}/"
    values = {f"{number:06}": str(number) for number in range(count)}
    endpoints = f"--endpoints={','.join(cluster.endpoints)}"
    file = source(tmp_path / "a.json", values)
    run("kvctl", endpoints, PATIENT, "import", file, f"--prefix={prefix}", timeout=300).ok()
    deleted = client.delete(prefix, prefix=True).header.revision

    command = ("history", "restore", prefix, f"--at=rev{deleted - 1}", "--yes", "--in-parts")
    with client.watch(f"{prefix}000000") as watch, started(cluster, *command, stderr=subprocess.DEVNULL) as process:
        watch.next(timeout=300)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert 0 < client.get(prefix, prefix=True, count_only=True).count < count

    run_to_the_end(cluster, *command)
    assert stored(client, prefix) == values


def test_prefix_is_applied_between_clusters_with_other_limits(cluster: Cluster, client: SyncClient) -> None:
    values = {f"{number:02}": str(number) for number in range(20)}
    for key, value in values.items():
        client.put(f"here/{key}", value)
    with Member(max_txn_ops=8) as other, SyncClient(other.address) as there:
        there.put("there/stale", "")
        flags = (f"--endpoints={other.address}", "--prefix=there/", "--from-prefix=here/")
        command = (*flags, f"--from-cluster={cluster.endpoints[0]}")
        assert run("kvctl", "diff", *command).code == 4
        run("kvctl", "apply", *command, "--yes").failed(1, "--in-parts")
        run("kvctl", "apply", *command, "--yes", "--in-parts").ok()
        assert stored(there, "there/") == values
        assert run("kvctl", "diff", *command).ok() == b""
    lost = ("diff", "--prefix=here/", f"--from-cluster={other.address}", "--command-timeout=1s")
    kvctl(cluster, *lost).failed(3, "the cluster of --from-cluster", "kvstores://HOST?credentials=FOLDER")

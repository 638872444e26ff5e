"""Shows the six communication patterns on three real members, with a real etcdctl.

This is the only run of real members in `make test`. The tests in tests/e2e go into depth.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import environment, etcdctl, kvctl, program, run
from tests.support.cluster import Member
from tests.support.nursery import bear
from tests.support.waiting import wait_for


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster("kvstore", tmp_path_factory.mktemp("cluster")) as running:
        yield running


def at(member: Member, *command: str) -> bytes:
    """Run etcdctl against one member, and return its output."""
    return run("etcdctl", f"--endpoints={member.target}", "--dial-timeout=20s", "--command-timeout=20s", *command).ok()


def put(member: Member, key: str, value: str) -> int:
    return json.loads(at(member, "put", key, value, "-w", "json"))["header"]["revision"]


@pytest.mark.slow
def test_client_server_every_member_reads_what_one_has_written(cluster: Cluster) -> None:
    put(cluster.members[0], "color", "green")
    assert [at(member, "get", "color") for member in cluster.members] == [b"color\ngreen\n"] * 3


def test_publish_subscribe_a_watch_gets_the_writes_to_other_members(cluster: Cluster, tmp_path: Path) -> None:
    first, second, third = cluster.members
    revision = put(first, "news/1", "before")
    events = tmp_path / "events"
    command = [program("etcdctl"), f"--endpoints={third.target}", "watch", "--prefix", "news/", f"--rev={revision}"]
    with events.open("wb") as out, subprocess.Popen(command, stdout=out, env=environment()) as watch:
        try:
            wait_for(lambda: "before" in events.read_text(), "the first event")
            put(second, "news/2", "after")
            wait_for(lambda: "after" in events.read_text(), "the second event")
        finally:
            watch.kill()
    assert events.read_text().split() == ["PUT", "news/1", "before", "PUT", "news/2", "after"]


def test_event_sourcing_the_history_outlives_a_compaction(cluster: Cluster) -> None:
    member = cluster.members[0]
    old = put(member, "size", "small")
    new = put(member, "size", "large")
    assert at(member, "get", "size", f"--rev={old}") == b"size\nsmall\n"
    at(member, "compact", str(new))
    assert "compacted" in etcdctl(cluster, ["get", "size", f"--rev={old}"]).error
    history = kvctl(cluster, "history", "size").ok().decode()
    assert [word for word in history.split() if word in ("small", "large")] == ["small", "large"]


def test_master_worker_a_worker_commits_the_write_of_a_task(cluster: Cluster, tmp_path: Path) -> None:
    kvctl(cluster, "task", "submit", "--queue=count", "count", "[7]").ok()
    arguments = ["tests.e2e.tasks.counting_app:app", f"--endpoints={','.join(cluster.endpoints)}"]
    log = tmp_path / "log"
    worker = bear("kvstore worker", arguments, environment(), log, log)
    try:
        found = wait_for(
            lambda: json.loads(at(cluster.members[0], "get", "count/7", "-w", "json")).get("kvs"), log.read_text
        )
    finally:
        worker.kill()
        worker.wait()
    assert [one["version"] for one in found] == [1]


def test_leader_follower_a_new_leader_has_the_writes_of_a_killed_one(cluster: Cluster) -> None:
    old = cluster.wait_leader()
    put(old, "owner", "ann")
    old.kill()
    try:
        new = cluster.wait_leader(other_than=old)
        assert at(new, "get", "owner") == b"owner\nann\n"
        put(new, "owner", "bob")
    finally:
        cluster.start()
    assert at(old, "get", "owner") == b"owner\nbob\n"


def test_peer_to_peer_gossip_detects_a_dead_member_and_its_return(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    asked, lost = [member for member in cluster.members if member is not leader]

    def unreachable() -> list[str]:
        peers = json.loads(run("kvctl", f"--endpoints={asked.target}", "peers", "-w", "json").ok())["peers"]
        return [peer["name"] for peer in peers if not peer["answers"]]

    lost.kill()
    try:
        wait_for(lambda: unreachable() == [lost.name], f"{lost.name} is reported", interval=0.2)
        assert at(asked, "member", "list").count(b"started") == 3
    finally:
        cluster.start()
    wait_for(lambda: unreachable() == [], f"{lost.name} is back", interval=0.2)

"""Tests --backup-on-bootstrap with three real members."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.store.joining.bootstrap import PROMISE_FILE
from tests.kvstore.operations.recovery.support import put_shipped
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for


def lose(members: list[Member]) -> None:
    for member in members:
        member.kill()
        shutil.rmtree(member.data_dir)


@pytest.mark.parametrize("how", [pytest.param("initial-cluster", marks=pytest.mark.long), "bootstrap-expect"])
def test_members_restore_by_themselves_only_if_all_have_lost_their_data(
    make_cluster: Callable[..., Cluster], tmp_path: Path, how: str
) -> None:
    (folder := tmp_path / "shared").mkdir()
    cluster = make_cluster(3, flags=[f"--backup-url={folder.as_uri()}", "--backup-on-bootstrap=restore"])
    *early, late = cluster.members
    for member in cluster.members if how == "bootstrap-expect" else ():
        member.arguments.remove(f"--initial-cluster={cluster.initial_cluster}")
        member.arguments += [f"--join={','.join(one.peer_url for one in cluster.members)}", "--bootstrap-expect=3"]
    cluster.start()
    with SyncClient(cluster.endpoints, timeout=30) as client:
        put_shipped(client, folder, "kept")

    lose(early)
    late.kill()
    for member in early:
        member.start()
    for member in early:
        wait_for(lambda: "waiting to" in member.log().rpartition("ready to serve")[2], "it waits")  # noqa: B023
    lose([late])
    late.start()
    for member in cluster.members:
        member.wait_ready()
        with SyncClient(member.client_url, timeout=30) as client:
            found = client.get("kept")
        assert (found.count, found.header.revision > 10**14) == (1, True)


@pytest.mark.long
@pytest.mark.parametrize("action", ["refuse", "restore"])
def test_late_initial_member_starts_but_a_member_that_lost_its_disk_does_not(
    make_cluster: Callable[..., Cluster], tmp_path: Path, action: str
) -> None:
    (folder := tmp_path / "shared").mkdir()
    cluster = make_cluster(3, flags=[f"--backup-url={folder.as_uri()}", f"--backup-on-bootstrap={action}"])
    *early, late = cluster.members
    for member in early:
        member.arguments.append("--backup-on-bootstrap=warn")  # otherwise they wait for the late one
        member.start()
    with SyncClient([member.client_url for member in early], timeout=30) as client:
        put_shipped(client, folder, "kept")
    late.start()
    late.wait_ready()
    lose([late])
    late.start()
    assert (late.wait_exit(), "kvctl member remove" in late.log()) == (1, True)


def test_member_that_alone_has_backups_keeps_the_others_from_bootstrapping(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    (folder := tmp_path / "backups").mkdir()
    earlier = make_cluster(1, flags=[f"--backup-dir={folder}"])
    earlier.start()
    with SyncClient(earlier.endpoints, timeout=30) as client:
        put_shipped(client, folder, "kept")
    lose(earlier.members)

    cluster = make_cluster(2)
    other, keeper = cluster.members
    keeper.arguments.append(f"--backup-dir={folder}")
    for member in cluster.members:
        member.arguments.remove(f"--initial-cluster={cluster.initial_cluster}")
        member.arguments += [f"--join={other.peer_url},{keeper.peer_url}", "--bootstrap-expect=2"]
        member.start()
    assert (keeper.wait_exit(), "is a backup of an earlier cluster" in keeper.log()) == (1, True)
    assert not (keeper.data_dir / PROMISE_FILE).exists()
    assert "bootstrapping cluster" not in other.log()


def test_majority_without_backups_waits_until_the_last_initial_member_has_none(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = make_cluster(3)
    *others, keeper = cluster.members
    for member in cluster.members:
        (tmp_path / f"backups-{member.name}").mkdir()
        member.arguments.append(f"--backup-dir={tmp_path}/backups-{member.name}")
    (backup := tmp_path / f"backups-{keeper.name}" / "kvstore-20260901T080000Z-7.db").touch()
    for member in cluster.members:
        member.start()
    assert (keeper.wait_exit(), "is a backup of an earlier cluster" in keeper.log()) == (1, True)
    wait_for(
        lambda: all("waiting to bootstrap" in one.log() or "ready to" in one.log() for one in others), "they decide"
    )
    assert not any((member.data_dir / "member.json").exists() for member in others)

    backup.unlink()
    keeper.start()
    for member in cluster.members:
        member.wait_ready()


@pytest.mark.long
def test_member_does_not_restore_while_a_member_that_joined_later_has_data(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    (folder := tmp_path / "shared").mkdir()
    cluster = make_cluster(1, flags=[f"--backup-url={folder.as_uri()}", "--backup-on-bootstrap=restore"])
    cluster.start()
    first = cluster.members[0]
    cluster.join_member(first, "--name=added").wait_ready()
    with SyncClient(first.client_url, timeout=30) as client:
        put_shipped(client, folder, "kept")
    lose([first])
    first.start()
    assert (first.wait_exit(), "still has data" in first.log()) == (1, True)
    assert [path.name for path in first.data_dir.iterdir()] == ["LOCK"]

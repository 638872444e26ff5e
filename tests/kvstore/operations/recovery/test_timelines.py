"""Tests which timeline a restore chooses if a destination has several, and how a member without data starts."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.client import SyncClient
from kvstore.embedded import Member
from kvstore.operations.backup.complete.lineage import Lineage, Position
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.store.data import layout
from kvstore.store.data.directory import BootstrapError
from tests.kvstore.operations.recovery.support import files_of, kvctl, put_shipped, restore, running, timelines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick")]

ASKS = "lacks writes that another one has"


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory, quick: None) -> Path:
    """The directory of a stopped cluster that has shipped the keys a, b and c."""
    path = tmp_path_factory.mktemp("lost")
    with running(path / "data", backup_dir=str(path / "backups")) as client:
        for key in "abc":
            put_shipped(client, path / "backups", key)
    return path


@pytest.fixture
def folder(lost: Path, tmp_path: Path) -> Path:
    return shutil.copytree(lost / "backups", tmp_path / "backups")


def ship(data: Path, folder: Path, *keys: str, **settings: str) -> None:
    """Run a cluster that starts a new timeline, and put each key."""
    number = len(timelines(folder)) + 1
    with running(data, backup_dir=str(folder), **{"backup_on_bootstrap": "warn", **settings}) as client:
        for key in keys:
            put_shipped(client, folder, key, number)


def test_restore_requires_a_timeline_choice_once_after_a_cluster_restarted_empty(folder: Path, tmp_path: Path) -> None:
    before = files_of(folder)
    # The key is written twice, because a base backup counts the keys just before it copies the store.
    ship(tmp_path / "empty", folder, "stray", "stray", backup_log_retention="1ms")
    assert before.items() <= files_of(folder).items()
    old, empty = [one.name for one in timelines(folder)]
    for options in ([], ["--at=now"], ["--at=2"], ["--before-index=99"]):
        assert ASKS in restore(tmp_path, folder, *options).refusal()
    said = restore(tmp_path, folder).refusal()
    assert [line.split()[-3] for line in said.splitlines() if line.startswith((f"  {old}", f"  {empty}"))] == ["3", "1"]
    assert "has 0 timelines named none" in restore(tmp_path, folder, "--timeline=none").refusal()
    assert restore(tmp_path, folder, f"--timeline={empty[-12:]}").keys() == ["stray"]

    ship(restore(tmp_path, folder, f"--timeline={old}").data_dir, folder, "d", "d")
    assert restore(tmp_path, folder).keys() == list("abcd")
    listed = json.loads(kvctl("backup", "timelines", str(folder), "-w", "json")[1])
    assert [(one["parent"], one["keys"]) for one in listed] == [("", 3), ("", 1), (old, 4)]


def test_restore_picks_the_newest_descendant_even_if_an_intermediate_timeline_is_deleted(
    folder: Path, tmp_path: Path
) -> None:
    for key in "de":
        ship(restore(tmp_path, folder).data_dir, folder, key)
    shutil.rmtree(timelines(folder)[1].bucket.location)
    assert restore(tmp_path, folder).keys() == list("abcde")


def test_restore_requires_a_timeline_choice_if_the_parent_cluster_kept_writing(
    lost: Path, folder: Path, tmp_path: Path
) -> None:
    copy = restore(tmp_path, folder).data_dir
    with running(shutil.copytree(lost / "data", tmp_path / "original"), backup_dir=str(folder)) as client:
        put_shipped(client, folder, "later")
    ship(copy, folder, "newest")
    assert ASKS in restore(tmp_path, folder).refusal()
    assert "a restore needs --timeline" in kvctl("backup", "verify", str(folder))[1]


def test_restore_fails_if_the_newest_timeline_has_no_base_backup(folder: Path, tmp_path: Path) -> None:
    data = restore(tmp_path, folder).data_dir
    with running(data, backup_dir=str(folder)) as client:
        for key in "de":
            put_shipped(client, folder, key, 2)
    shutil.rmtree(timelines(folder)[1].bucket.url("base"))
    assert "no base backup" in restore(tmp_path, folder).refusal()


def test_cluster_restored_from_a_data_directory_descends_from_its_timeline(
    lost: Path, folder: Path, tmp_path: Path
) -> None:
    ship(restore(tmp_path, lost / "data").data_dir, folder, "d")
    assert restore(tmp_path, folder).keys() == list("abcd")


def test_restore_requires_a_choice_if_a_backup_file_is_newer_than_the_shipped_log(
    lost: Path, folder: Path, tmp_path: Path
) -> None:
    data = shutil.copytree(lost / "data", tmp_path / "data")
    with Member(data, backup_dir=str(folder), backup_log_retention="0") as member, SyncClient(member.address) as client:
        client.put("unshipped", "v")
        assert kvctl("job", "run", "backup", f"--endpoints={member.address}")[0] == 0
    (file,) = folder.glob("*.db")
    assert f"the backup {file} has writes that the shipped log lacks" in restore(tmp_path, folder).refusal()
    assert str(file) in kvctl("backup", "verify", str(folder))[1]
    ship(restore(tmp_path, folder, f"--timeline={timelines(folder)[0].name}").data_dir, folder, "d")
    assert restore(tmp_path, folder).keys() == list("abcd")


@pytest.mark.parametrize("is_named", [True, False], ids=["this release", "0.2"])
def test_restore_requires_a_choice_if_a_backup_file_is_from_another_cluster(
    tmp_path: Path, monkeypatch, is_named: bool
) -> None:
    if not is_named:
        monkeypatch.setattr(LogShipper, "name_timeline", lambda _: asyncio.sleep(0))
    file = tmp_path / "backups/kvstore-2026-01-01T00-00-00Z-9.db"
    file.parent.mkdir()
    with Member() as member, SyncClient(member.address) as client:
        for key in "abcdefgh":
            client.put(key, "v")
        code, said = kvctl("backup", "create", str(file), f"--endpoints={member.address}", "-w", "json")
    assert (code, bool(json.loads(said.splitlines()[-1])["timeline"])) == (0, is_named)
    ship(tmp_path / "empty", file.parent, "stray")
    assert f"the backup {file} has writes" in restore(tmp_path, file.parent).refusal()


def test_lineage_does_not_cover_parent_entries_of_a_later_term() -> None:
    lineage = Lineage.decode(Lineage().branch("old", Position(105, 2), Lineage()).encode())
    assert lineage.settles("old", Position(103, 2))
    assert not lineage.settles("old", Position(103, 3))
    assert Lineage.decode('{"settled": [1]}') == Lineage()


def test_refuse_mode_prevents_bootstrap_if_backups_exist_or_their_folder_is_missing(
    folder: Path, tmp_path: Path
) -> None:
    def start(url: str) -> None:
        with running(tmp_path / "data", backup_url=url) as client:
            client.put("k", "v")

    with pytest.raises(BootstrapError, match="is a backup of an earlier cluster"):
        start(folder.as_uri())
    with pytest.raises(BootstrapError, match="the folder does not exist"):
        start((tmp_path / "unmounted").as_uri())
    (tmp_path / "unmounted").mkdir()
    start((tmp_path / "unmounted").as_uri())
    start((tmp_path / "unmounted").as_uri())  # the member has data, so it does not bootstrap again


def test_member_restores_automatically_after_each_loss_of_its_data(folder: Path, tmp_path: Path) -> None:
    for key in "de":
        ship(tmp_path / key, folder, key, backup_on_bootstrap="restore")
    with running(tmp_path / "e") as client:
        found = client.get("", prefix=True)
    assert found.count == 5
    assert len({kv.mod_revision // 1000 for kv in found.kvs}) == 3, "each restore has jumped"
    ship(tmp_path / "empty", folder, "stray")
    with pytest.raises(BootstrapError, match=ASKS):
        ship(tmp_path / "f", folder, "f", backup_on_bootstrap="restore")


def test_automatic_restore_says_what_must_be_set_again(folder: Path, tmp_path: Path) -> None:
    with running(tmp_path / "d", backup_dir=str(folder), backup_on_bootstrap="restore") as client:
        client.set_voters(1)
        client.member_invite()
        put_shipped(client, folder, "d", 2)
    with capture_logs() as logs:
        ship(tmp_path / "e", folder, "e", backup_on_bootstrap="restore")
    for command in ("`kvctl member voters 1`", "`kvctl member invite`"):
        assert any(command in line["event"] for line in logs)


@pytest.mark.parametrize("target", ["link", "."])
def test_a_restore_fills_an_existing_directory(folder: Path, tmp_path: Path, monkeypatch, target: str) -> None:
    (tmp_path / "disk/lost+found").mkdir(parents=True)
    (tmp_path / "disk/restored.part/store").mkdir(parents=True)
    (tmp_path / "link").symlink_to("disk")
    with pytest.raises(BootstrapError, match="is running or was interrupted"), running(tmp_path / "disk"):
        pass
    monkeypatch.chdir(tmp_path / ("disk" if target == "." else ""))
    done = restore(tmp_path, folder, f"--data-dir={target}")
    assert done.code == 0, done.said
    with running(tmp_path / "disk") as client:
        assert client.get("", prefix=True).count == 3


def test_running_member_warns_if_an_automatic_restore_would_fail(folder: Path, tmp_path: Path) -> None:
    ship(tmp_path / "empty", folder, "stray")
    with capture_logs() as logs, running(tmp_path / "empty", backup_dir=str(folder), backup_on_bootstrap="restore"):
        wait_for(lambda: any(ASKS in line.get("reason", "") for line in logs), "the warning")


def test_member_finishes_an_automatic_restore_that_a_crash_interrupted(folder: Path, tmp_path: Path) -> None:
    restored = tmp_path / "data" / layout.RESTORED_DIRECTORY
    shutil.copytree(restore(tmp_path, folder).data_dir, restored)
    (restored / "log").rename(tmp_path / "data/log")
    with running(tmp_path / "data") as client:
        assert client.get("", prefix=True).count == 3
    assert not restored.exists()

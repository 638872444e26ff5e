"""A destination that vanishes, is corrupt, stops growing or is used by two clusters is never taken for a good one."""

import os
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from kvstore.client import SyncClient
from kvstore.embedded import Member
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import BucketError
from kvstore.operations.backup.complete.identity import PREFIX, Identity, initialize
from kvstore.operations.backup.complete.lineage import Lineage, Position, may_have_run_since_restore
from kvstore.operations.backup.complete.timeline import ALIVE, Heartbeat, PartHeader, new_name
from kvstore.operations.recovery import coverage, destinations, writer_loops
from kvstore.store.state.mvcc import engine
from tests.kvstore.operations.recovery.support import (
    flip_byte,
    kvctl,
    metric,
    put_shipped,
    restore,
    running,
    timelines,
    wait_for_last_writes,
)
from tests.support.faulty_s3 import URL, faulty_s3
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick")]

SECOND = 10**9


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(coverage, "FULL_LISTING_SECONDS", 0.05)
    monkeypatch.setattr(writer_loops, "HEARTBEAT_SECONDS", 0.05)
    return tmp_path / "share"


def status(member: Member) -> tuple[int, str]:
    return kvctl("backup", "status", f"--endpoints={member.address}")


def wait_for_heartbeat(folder: Path) -> None:
    now = time.time_ns()
    wait_for(lambda: timelines(folder)[0].heartbeat().time > now, "a heartbeat")


def test_unmounted_share_fails_shipping_even_after_a_restart(folder: Path, tmp_path: Path) -> None:
    settings = {"backup_url": folder.as_uri(), "backup_on_bootstrap": "warn"}
    with running(tmp_path / "data", **settings) as client:
        put_shipped(client, folder, "a")
    folder.rename(tmp_path / "unmounted")
    folder.mkdir()
    with Member(tmp_path / "data", **settings) as member, SyncClient(member.address) as client:
        client.put("b", "v")
        wait_for(lambda: metric(member, "failures_total"), "a failure")
        code, said = status(member)
        assert (code, "has vanished" in said, metric(member, "lag_seconds") > 0) == (1, True, True)
        assert not any(folder.iterdir())

        assert kvctl("backup", "init", str(folder))[0] == 0
        wait_for(lambda: "no write is missing" in status(member)[1], "a new base backup")
    assert restore(tmp_path, folder).keys() == list("ab")


def test_restored_member_refuses_the_mount_point_of_its_source(folder: Path, tmp_path: Path) -> None:
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "a")
    restored = restore(tmp_path, folder)
    folder.rename(tmp_path / "unmounted")
    with Member(restored.data_dir, backup_dir=str(folder)) as member:
        wait_for(lambda: "has vanished" in status(member)[1], "the problem")
        assert (kvctl("backup", "init", str(folder))[0], folder.is_dir()) == (0, True)
        wait_for(lambda: "no write is missing" in status(member)[1], "a new base backup")


@pytest.mark.parametrize("event", ["upgrade", "restore"])
def test_empty_folder_that_the_cluster_may_have_used_is_reported(folder: Path, tmp_path: Path, event: str) -> None:
    data_dir = tmp_path / "data"
    settings = {"backup_url": folder.as_uri(), "backup_on_bootstrap": "warn"}
    with pytest.MonkeyPatch.context() as patch:
        with running(data_dir, **settings) as client:
            put_shipped(client, folder, "a")
        share = folder.rename(tmp_path / "unmounted")
        if event == "restore":
            data_dir = restore(tmp_path, share).data_dir
        else:  # an earlier release leaves a lower feature level, no note and no identity
            patch.setattr(destinations, "levels", SimpleNamespace(TASK_INDEX=99))
            for path in [*data_dir.glob("destination-*"), *share.glob(".kvstore-*")]:
                path.unlink()
        with Member(data_dir, **settings) as member, SyncClient(member.address) as client:
            put_shipped(client, folder, "b")
            code, said = status(member)
            assert (code, "earlier backups" in said, metric(member, "lag_seconds") > 0) == (1, True, True)
    wait_for_last_writes()
    folder.rename(tmp_path / "under the mount point")
    share.rename(folder)
    with Member(data_dir, **settings) as member:
        wait_for(lambda: "no write is missing" in status(member)[1], "the share is up to date")
    assert restore(tmp_path, folder).keys() == list("ab")


def test_folder_can_change_at_a_low_feature_level(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(destinations, "levels", SimpleNamespace(TASK_INDEX=99))
    for name in "ab":
        (folder / name).mkdir(parents=True)
        with Member(tmp_path / "data", backup_dir=str(folder / name)) as member, SyncClient(member.address) as client:
            put_shipped(client, folder / name, name)
            assert status(member)[0] == 0


def test_new_cluster_refuses_a_missing_folder_and_takes_an_empty_one_without_a_warning(folder: Path) -> None:
    with pytest.raises(Exception, match="the folder does not exist; mount it"), Member(backup_dir=str(folder)):
        pass
    folder.mkdir()
    with capture_logs() as logs, Member(backup_dir=str(folder)):
        assert not [line for line in logs if "EMPTY" in line["event"]]


def test_heartbeat_that_cannot_be_overwritten_is_reported(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with faulty_s3(monkeypatch) as s3, Member(backup_url=URL) as member:
        s3.fault = lambda one: one.verb == "PUT" and one.key in s3.files and one.refuse(403, "AccessDenied")
        wait_for(lambda: "cannot overwrite `alive`" in status(member)[1], "the problem")
        assert metric(member, "heartbeat_refused") == 1
        s3.fault = lambda _: None
        wait_for(lambda: status(member)[0] == 0, "the end of the problem")
        assert metric(member, "heartbeat_refused") == 0


def test_members_can_write_the_same_file_at_once(folder: Path) -> None:
    def pieces() -> Iterator[bytes]:
        yield bytes(6 << 20)
        Bucket(folder).put(ALIVE, b"of another member")

    Bucket(folder).put(ALIVE, pieces())
    assert [path.stat().st_size for path in folder.iterdir()] == [6 << 20]


def test_init_replaces_an_identity_from_the_future_if_the_folder_is_writable(folder: Path, tmp_path: Path) -> None:
    initialize(folder, f"{PREFIX}{time.time_ns() + 3600 * SECOND:020}")
    (identity := Identity(folder, tmp_path)).check()
    shutil.rmtree(folder)
    assert kvctl("backup", "init", str(folder))[0] == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "access", lambda *_: False)  # root could write to any folder
        with pytest.raises(BucketError, match="cannot write"):
            identity.check()
    identity.check()


def test_only_a_newer_identity_replaces_the_known_one(folder: Path, tmp_path: Path) -> None:
    initialize(hidden := tmp_path / "under the mount point")
    (identity := Identity(folder, tmp_path)).check()
    folder.rename(tmp_path / "unmounted")
    hidden.rename(folder)
    with pytest.raises(BucketError, match="has vanished"):
        identity.check()
    initialize(folder)
    identity.check()


def test_new_member_accepts_the_log_of_an_earlier_release_but_no_empty_folder(folder: Path, tmp_path: Path) -> None:
    (identity := Identity(folder, tmp_path)).note_in_use()
    with pytest.raises(BucketError, match="has vanished"):
        identity.check()
    (folder / "log" / new_name(1, 0)).mkdir(parents=True)
    identity.check()


@pytest.mark.parametrize("source", ["share", pytest.param("clone", marks=pytest.mark.long)])
def test_copy_does_not_replace_an_idle_cluster_that_went_on_running(folder: Path, tmp_path: Path, source: str) -> None:
    with running(tmp_path / "data", backup_dir=str(folder)) as production:
        put_shipped(production, folder, "a")
        shutil.copytree(tmp_path / "data", tmp_path / "clone", ignore=shutil.ignore_patterns("snapshot-*"))
        with running(restore(tmp_path, tmp_path / source).data_dir, backup_dir=str(folder)) as staging:
            put_shipped(staging, folder, "staging", 2)
        wait_for_heartbeat(folder)
    assert "went on running" in restore(tmp_path, folder).refusal()
    chosen = restore(tmp_path, folder, f"--timeline={timelines(folder)[0].name}")
    with running(chosen.data_dir, backup_dir=str(folder)) as client:
        put_shipped(client, folder, "b", 3)
    assert restore(tmp_path, folder).keys() == list("ab")


@pytest.mark.parametrize("is_uploading", [False, True])
def test_cluster_leaves_a_timeline_to_which_a_cloned_machine_has_shipped(
    folder: Path, tmp_path: Path, is_uploading: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    listing = threading.Lock()
    list_files = coverage._list_files

    def list_alone(*args):
        with listing:
            return list_files(*args)

    monkeypatch.setattr(coverage, "_list_files", list_alone)
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        for key in "ab":
            put_shipped(client, folder, key)
        (shared,) = timelines(folder)
        part = shared.parts()[-1]
        with shared.open_part(part, ()) as (own, _), listing:
            shared.write_part(part._replace(time=part.time + 1), PartHeader(shared.name, "", "9/9"), b"", None)
            if is_uploading:  # a newer part of this cluster is listed before the member has noted it
                shared.write_part(part._replace(time=part.time + 2), own, b"", None)
        put_shipped(client, folder, "c", 2)
    assert "--timeline NAME" in restore(tmp_path, folder).refusal()


@pytest.mark.long
def test_second_try_of_a_restore_begins_above_the_first_despite_a_small_bump(folder: Path, tmp_path: Path) -> None:
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "a")
    bump = ("--bump-revision=1000", "--mark-compacted", f"--timeline={timelines(folder)[0].name}")
    first = restore(tmp_path, folder, *bump)
    with running(first.data_dir, backup_dir=str(folder)) as client:
        put_shipped(client, folder, "b", 2)
        reached = client.get("b").header.revision
    with running(restore(tmp_path, folder, *bump).data_dir) as client:
        assert client.get("a").header.revision > reached


def test_later_restores_of_a_copy_remember_when_it_left_its_original() -> None:
    copy = new_name(2, 100 * SECOND)
    lineage = Lineage().branch("original", Position(5, 1), Lineage()).branch(copy, Position(9, 2), Lineage())
    at_restore = Lineage.decode(lineage.encode()).heartbeat_at_restore("original", "", default=300 * SECOND)
    ended = [not may_have_run_since_restore(at * SECOND, at_restore) for at in (0, 99, 200, -1)]
    assert ended == [True, True, False, False]


def test_time_beyond_the_log_is_restored_only_if_the_cluster_was_idle(folder: Path, tmp_path: Path) -> None:
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "a")
        wait_for_heartbeat(folder)
    (timeline,) = timelines(folder)
    end, entry = timeline.heartbeat()

    def outcome(seconds: int) -> str:
        done = restore(tmp_path, folder, f"--at=@{end / SECOND + seconds - 0.001}")
        return "refused" if done.code and "--at latest" in done.said else "warned" if "Warning" in done.said else "ok"

    assert [outcome(seconds) for seconds in (0, 5, 20)] == ["ok", "warned", "refused"]
    timeline.write_heartbeat(Heartbeat(end + 30 * SECOND, entry))
    assert outcome(20) == "ok"
    timeline.write_heartbeat(Heartbeat(end + 30 * SECOND, entry + 2))
    assert outcome(20) == "refused"
    assert "lacks at least 2 entries" in restore(tmp_path, folder).said
    timeline.bucket.delete(ALIVE)  # as earlier releases leave it
    assert outcome(20) == "warned"


@pytest.mark.parametrize(
    "pattern",
    ["log/*/base/*.db", *[pytest.param(one, marks=pytest.mark.long) for one in ("log/*/parts/*.log", "kvstore-*.db")]],
)
def test_what_verify_finds_is_reported_and_healed(folder: Path, tmp_path: Path, pattern: str) -> None:
    folder.mkdir()
    with Member(backup_dir=str(folder)) as member, SyncClient(member.address) as client:
        assert kvctl("job", "run", "backup", f"--endpoints={member.address}")[0] == 0
        for key in "ab":
            put_shipped(client, folder, key)
        flip_byte(file := max(folder.glob(pattern)), -20)
        assert kvctl("backup", "verify", str(folder))[0] == 1
        wait_for(lambda: metric(member, "corrupt_files") == 1, "the alert's metric")
        code, said = status(member)
        assert (code, "--delete-corrupt" in said) == (1, True)
        wait_for(lambda: metric(member, "lag_seconds") == 0, "a new base backup")
        assert restore(tmp_path, folder).keys() == list("ab")
        assert (kvctl("backup", "verify", "--delete-corrupt", str(folder))[0], file.exists()) == (0, False)
        wait_for(lambda: status(member)[0] == 0, "the end of the alert")


def test_verify_deletes_no_file_that_is_needed_or_only_lacks_its_key(folder: Path, tmp_path: Path) -> None:
    for name in ("ab", "cd"):
        (tmp_path / name).write_text(name * 32)
    with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(tmp_path / "ab")) as client:
        for key in "ab":
            put_shipped(client, folder, key)
    files = set(folder.rglob("*"))
    verify = ("backup", "verify", "--delete-corrupt", str(folder))
    assert (kvctl(*verify, f"--key-file={tmp_path / 'cd'}")[0], set(folder.rglob("*"))) == (1, files)
    flip_byte(base := max(folder.glob("log/*/base/*.db")), -20)
    assert (kvctl(*verify)[0], base.exists()) == (1, True)

    flip_byte(base, -20)
    (mark,) = folder.glob("log/corrupt-*")
    assert (kvctl(*verify, f"--key-file={tmp_path / 'cd'}")[0], mark.exists()) == (1, True)
    mark.write_text("deep")
    assert (kvctl(*verify, "--deep")[0], mark.exists()) == (0, True)
    assert (kvctl(*verify, "--deep", f"--key-file={tmp_path / 'ab'}")[0], mark.exists()) == (0, False)


def test_verify_takes_no_error_of_its_own_disk_for_corruption(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path) -> None:
        raise engine.StoreError(f"cannot read the store in {path} (IO error)")

    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "a")
    [base] = folder.glob("log/*/base/*.db")
    monkeypatch.setattr(engine, "open_read_only", fail)
    code, said = kvctl("backup", "verify", "--deep", "--delete-corrupt", str(folder))
    assert (code, "IO error" in said, base.exists()) == (1, True, True)
    assert not list(folder.glob("log/corrupt-*"))


def test_lag_and_verify_pass_the_revisions_that_a_restore_has_skipped(folder: Path, tmp_path: Path) -> None:
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        client.set_subscription("mail", "orders/", prefix=True, ordered=True)
        put_shipped(client, folder, "orders/1")
    restored = restore(tmp_path, folder, f"--bump-revision={10**15}", "--mark-compacted")
    with Member(restored.data_dir) as member, SyncClient(member.address) as client:
        client.put("orders/2", "v")
        assert [one.waiting for one in client.tasks.subscriptions()] == [2]
        assert "have the same changes" in kvctl("history", "verify", "--cluster", f"--endpoints={member.address}")[1]

"""Members and `kvctl backup` report only what can really be restored, even if the destination loses files or fails."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from kvstore.client import SyncClient
from kvstore.embedded import Member
from kvstore.operations.backup.complete import bucket, verify
from kvstore.operations.backup.complete.catalog import read_catalog
from kvstore.operations.backup.complete.timeline import Heartbeat
from kvstore.operations.recovery import base_writer, coverage, progress, shipper, writer_loops
from tests.kvstore.operations.recovery.support import (
    files_of,
    flip_byte,
    kvctl,
    metric,
    put_shipped,
    restore,
    running,
    timelines,
)
from tests.support.faulty_s3 import URL, FaultyS3, faulty_s3
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick")]


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyS3]:
    monkeypatch.setattr(bucket, "RETRY_SECONDS", 0)
    monkeypatch.setattr(coverage, "FULL_LISTING_SECONDS", 0.02)
    monkeypatch.setattr(writer_loops, "READ_BACK_SECONDS", 0.02)
    with faulty_s3(monkeypatch) as server:
        yield server


@pytest.mark.parametrize("fault", ["all vanish", "a part vanishes", "a corrupt part", "a corrupt base backup"])
def test_lost_backup_files_raise_the_shipping_lag_until_a_new_base_backup(
    s3: FaultyS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    with Member(backup_url=URL) as member, SyncClient(member.address) as client:
        status = ("backup", "status", f"--endpoints={member.address}")
        for key in "abc":
            put_shipped(client, URL, key)
        wait_for(lambda: metric(member, "lag_seconds") == 0, "everything is restorable")
        code, said = kvctl(*status)
        assert (code, "no write is missing" in said) == (0, True)
        newest = metric(member, "restorable_timestamp_seconds")

        s3.forbid("PUT")
        base, *_, middle, last = sorted(name for name in list(s3.files) if name.endswith((".db", ".log")))
        if fault == "all vanish":
            s3.files.clear()
        elif fault == "a part vanishes":
            del s3.files[middle]
        else:
            s3.files[last if "part" in fault else base] = b"rotten"
        wait_for(lambda: metric(member, "lag_seconds") > 0, "the loss is noticed")
        assert metric(member, "restorable_timestamp_seconds") < newest
        # Set STALE_SECONDS to 0 only for these commands, because it also makes the time since the last listing count as
        # lag.
        with monkeypatch.context() as patch:
            patch.setattr(progress, "STALE_SECONDS", 0)
            code, said = kvctl(*status)
            assert (code, "the shipped log is stale" in said) == (1, True)
            assert "Shipped log: " in kvctl("endpoint", "status", "-w", "table", status[2])[1]

        s3.forbid()
        wait_for(lambda: metric(member, "lag_seconds") == 0, "a new base backup")
        assert restore(tmp_path, URL).keys() == list("abc")


def test_hanging_destination_causes_a_staleness_warning(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "STALE_SECONDS", 0.1)
    monkeypatch.setattr(shipper, "WARN_SECONDS", 0.1)
    monkeypatch.setattr(shipper, "STOP_SECONDS", 0)
    s3.fault = lambda request: request.verb == "PUT" and request.hang()
    with Member(backup_url=URL), capture_logs() as logs:
        wait_for(lambda: any("the shipped log is stale" in line["event"] for line in logs), "the warning")


def test_lag_grows_if_the_destination_cannot_be_listed(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    with Member(backup_url=URL) as member:
        wait_for(lambda: metric(member, "lag_seconds") == 0, "everything is restorable")
        s3.forbid("LIST")
        monkeypatch.setattr(progress, "STALE_SECONDS", 0.1)
        wait_for(lambda: metric(member, "lag_seconds") > 0.3, "the lag grows although nothing is written")


def test_a_member_without_the_key_does_not_continue_an_encrypted_log(tmp_path: Path) -> None:
    (key := tmp_path / "key").write_text("ab" * 32)
    with running(tmp_path / "data", backup_dir=str(folder := tmp_path / "backups"), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "a")
    before = files_of(folder)
    with Member(tmp_path / "data", backup_dir=str(folder)) as member:
        wait_for(lambda: metric(member, "failures_total") > 2, "shipping is refused")
    assert files_of(folder) == before


def test_a_restored_member_without_the_key_does_not_ship_beside_an_encrypted_log(tmp_path: Path) -> None:
    (key := tmp_path / "key").write_text("ab" * 32)
    with running(tmp_path / "data", backup_dir=str(folder := tmp_path / "backups"), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "a")
    before = files_of(folder)
    restored = restore(tmp_path, folder, f"--key-file={key}")
    assert restored.keys() == ["a"]
    with capture_logs() as logs, Member(restored.data_dir, backup_dir=str(folder)):
        wait_for(lambda: "no --backup-key-file" in str(logs) or len(timelines(folder)) > 1, "an attempt to ship")
    assert files_of(folder) == before


def test_hanging_base_backup_upload_does_not_block_log_parts(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.operations.backup.complete.link.TIMEOUT_SECONDS_MIN", 600)
    monkeypatch.setattr("kvstore.operations.backup.complete.link.TIMEOUT_SECONDS_MAX", 600)
    monkeypatch.setattr(base_writer, "RENEW_PARTS", 1)
    with Member(backup_url=URL) as member, SyncClient(member.address) as client:
        put_shipped(client, URL, "a")
        s3.fault = lambda request: request.verb == "PUT" and "/base/" in request.key and request.hang()
        for key in "bcd":
            put_shipped(client, URL, key)


def test_shipping_works_with_write_only_credentials(s3: FaultyS3, tmp_path: Path) -> None:
    s3.forbid("GET", "DELETE")
    for key in "ab":
        with (
            capture_logs() as logs,
            Member(tmp_path / "data", backup_url=URL) as member,
            SyncClient(member.address) as client,
        ):
            put_shipped(client, URL, key)
            assert metric(member, "failures_total") == 0
    assert any("writing plaintext" in line["event"] for line in logs)
    assert "s3:GetObject" in restore(tmp_path, URL).refusal()
    s3.forbid("PUT", "DELETE")
    assert restore(tmp_path, URL).keys() == list("ab")


def test_delete_refused_during_pruning_is_logged(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_writer, "RENEW_PARTS", 1)
    s3.fault = lambda request: request.verb == "DELETE" and request.key in s3.files and request.refuse(403, "Locked")
    with Member(backup_url=URL, backup_log_retention="1ms") as member, SyncClient(member.address) as client:

        def is_reported() -> bool:
            client.put("k", "v")
            return any("cannot be pruned" in line["event"] for line in logs)

        with capture_logs() as logs:
            wait_for(is_reported, "the warning")


def test_backup_status_fails_if_no_member_ships_its_log() -> None:
    with Member() as member:
        code, said = kvctl("backup", "status", f"--endpoints={member.address}")
    assert (code, "no member reports that it ships the log" in said) == (1, True)


def test_each_revision_around_a_key_rotation_is_restorable_with_a_single_key(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    key = tmp_path / "key"
    for name, text in {"old": "ab" * 32, "new": "cd" * 32, "both": f"{'cd' * 32}\n{'ab' * 32}\n"}.items():
        (tmp_path / name).write_text(text)
    shutil.copy(tmp_path / "old", key)
    with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "a")
        Path(shutil.copy(tmp_path / "both", tmp_path / "next")).replace(key)
        wait_for(lambda: client.put("b", "v") and len(timelines(folder)[0].bases()) == 2, "a second base backup")
        put_shipped(client, folder, "c")
    change = timelines(folder)[0].bases()[1].revision
    for revision, name in ((change - 1, "old"), (change, "new"), (change + 1, "new"), (change - 1, "both")):
        done = restore(tmp_path, folder, f"--at={revision}", f"--key-file={tmp_path / name}")
        assert f"at revision {revision} " in done.said
    assert kvctl("backup", "verify", str(folder), f"--key-file={key}")[0] == 0
    assert kvctl("backup", "verify", str(folder), f"--key-file={tmp_path / 'new'}")[0] == 1
    assert "only the checksums of encrypted files" in kvctl("backup", "verify", str(folder))[1]


def test_backup_verify_checks_every_file_of_a_destination(tmp_path: Path) -> None:
    def verify() -> tuple[int, dict]:
        code, said = kvctl("backup", "verify", folder.as_uri(), "-w", "json")
        return code, json.loads(said.splitlines()[0])

    (folder := tmp_path / "backups").mkdir()
    assert "has no backups" in kvctl("backup", "verify", str(folder))[1]
    with Member(backup_dir=str(folder)) as member, SyncClient(member.address) as client:
        for key in "abcd":
            put_shipped(client, folder, key)
        assert kvctl("backup", "create", str(folder / "a.db"), f"--endpoints={member.address}")[0] == 0
    files = sorted(path for path in folder.rglob("*") if path.suffix in (".db", ".log"))
    code, found = verify()
    assert (code, found["files"], len(found["restorable"])) == (0, len(files), 1)
    for path in files:
        flip_byte(path, -20)
        code, found = verify()
        assert (code, found["problems"][0].startswith(f"{path} is corrupt")) == (1, True)
        flip_byte(path, -20)
    files[-2].unlink()
    code, found = verify()
    assert (code, "nor the writes after" in found["problems"][0]) == (1, True)


def test_verify_fails_if_the_log_ends_before_the_heartbeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "backups"
    folder.mkdir()
    with Member(backup_dir=folder) as member, SyncClient(member.address) as client:
        for key in "abc":
            put_shipped(client, str(folder), key)
    (summary,) = read_catalog(str(folder)).timelines
    summary.timeline.write_heartbeat(Heartbeat(summary.newest.time, summary.newest.last))
    part = folder / "log" / summary.name / summary.parts[-1].name
    moved = part.rename(tmp_path / "part")
    monkeypatch.setattr(verify, "time", SimpleNamespace(sleep=lambda _: None), raising=False)
    code, said = kvctl("backup", "verify", str(folder))
    assert (code, "lacks at least" in said) == (1, True)
    monkeypatch.setattr(verify.time, "sleep", lambda _: moved.rename(part))  # a running cluster ships the part
    code, said = kvctl("backup", "verify", str(folder))
    assert (code, "lacks" in said) == (0, False)

"""Tests log shipping to a folder, and restores from it. tests/e2e/backups covers several members and S3."""

import asyncio
import re
import secrets
import shutil
import threading
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.client import Client, SyncClient
from kvstore.embedded import Member
from kvstore.operations.backup.complete import pruning
from kvstore.operations.backup.complete.bucket import Bucket, BucketError
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline, spans
from kvstore.operations.erasure import leftovers, local_erasure
from kvstore.operations.recovery import base_writer, shipper
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from kvstore.store.levels.first_level import FirstLevel
from kvstore.store.state.mvcc.engine import Engine
from tests.kvstore.operations.erasing_support import files_with
from tests.kvstore.operations.recovery.support import (
    Outcome,
    files_of,
    flip_byte,
    metric,
    put_shipped,
    restore,
    running,
    timelines,
    wait_shipped,
)
from tests.support.waiting import wait_for

QUICK_COMPACTION = {"snapshot_count": "5", "log_segment_bytes": "4096"}


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick")]


def at(time_ns: int) -> str:
    return f"--at={datetime.fromtimestamp(time_ns // 1000 / 1e6, UTC).isoformat()}"


@pytest.fixture(scope="module")
def shipped(tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """A backup folder with the keys a to d. Key a is in the base backup, and each other key is in its own log part."""
    path = tmp_path_factory.mktemp("shipped")
    with running(path / "data") as client:
        client.put("a", "v")
    with running(path / "data", backup_dir=str(path / "backups")) as client:
        wait_shipped(client, path / "backups")
        for key in "bcd":
            put_shipped(client, path / "backups", key)
        return SimpleNamespace(folder=path / "backups", changes=list(client.history()), data=path / "data")


@pytest.fixture
def folder(shipped: SimpleNamespace, tmp_path: Path) -> Path:
    return shutil.copytree(shipped.folder, tmp_path / "backups")


def test_restore_stops_at_the_given_time_revision_or_index(shipped: SimpleNamespace, tmp_path: Path) -> None:
    def restored(*options: str) -> Outcome:
        return restore(tmp_path, shipped.folder, *options)

    c = shipped.changes[2]
    assert restored().keys() == restored("--at=latest").keys() == list("abcd")
    assert restored(at(c.time_ns + 2000)).keys() == restored(f"--at={c.revision}").keys() == list("abc")
    assert restored(at(c.time_ns - 2000)).keys() == restored(f"--before-index={c.index}").keys() == list("ab")
    assert "the shipped log ends there" in restored("--at=now").said
    assert "the oldest state in" in restored("--at=1h ago").refusal()
    assert "the oldest state in" in restored("--at=1").refusal()
    assert "before revision 99" in restored("--at=99").refusal()
    first = restored(at(c.time_ns + 2000)).said
    [advice] = [line for line in first.splitlines() if ": --from " in line]
    _, source, *options = advice.rpartition(": ")[2].split()
    assert restore(tmp_path, source, *options).said.splitlines()[1] == first.splitlines()[1], "the same cluster"


@pytest.mark.parametrize("fault", ["truncated", "changed", "empty", "missing", "swapped"])
def test_restore_error_names_the_corrupt_or_missing_log_part(
    shipped: SimpleNamespace, folder: Path, tmp_path: Path, fault: str
) -> None:
    (timeline,), index = timelines(folder), shipped.changes[2].index
    *_, part, last = [Path(timeline.bucket.url(one.name)) for one in timeline.parts()]
    {
        "truncated": lambda: part.write_bytes(part.read_bytes()[:-12]),
        "changed": lambda: flip_byte(part, -20),
        "empty": lambda: part.write_bytes(b""),
        "missing": part.unlink,
        "swapped": lambda: shutil.copy(last, part),
    }[fault]()
    for options in ([], ["--at=now"], ["--at=5"]) if fault in ("changed", "missing") else ([],):
        said = restore(tmp_path, folder, *options).refusal()
        assert (f"entries {index} to {index} are missing" if fault == "missing" else str(part)) in said
        assert f"--before-index {index}` restores everything before" in said
    assert restore(tmp_path, folder, f"--before-index={index}").keys() == list("ab")


def test_restore_can_stop_at_a_revision_in_the_middle_of_an_entry(tmp_path: Path) -> None:
    async def put_many(address: str) -> None:
        async with Client(address) as client:
            await asyncio.gather(*[client.put(f"k{number}", "v") for number in range(30)])

    folder = tmp_path / "backups"
    folder.mkdir()
    with Member(backup_dir=str(folder)) as member, SyncClient(member.address) as client:
        put_shipped(client, folder, "first")
        asyncio.run(put_many(member.address))
        changes = list(client.history())
    middle = next(number for number, one in enumerate(changes) if one.index == changes[number + 1].index)
    wanted = sorted(change.event.kv.key.decode() for change in changes[: middle + 1])
    assert restore(tmp_path, folder, f"--at={changes[middle].revision}").keys() == wanted
    assert len(restore(tmp_path, folder).keys()) == 31, "a member ships its last entries when it stops"


def test_encrypted_log_has_no_plaintext_and_needs_the_key_to_restore(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    key = tmp_path / "key"
    key.write_text("ab" * 32)
    with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "one-secret")
        put_shipped(client, folder, "another-secret")
    assert not any(b"-secret" in content for content, _ in files_of(folder).values())
    assert len(restore(tmp_path, folder, f"--key-file={key}").keys()) == 2
    assert "is encrypted" in restore(tmp_path, folder).refusal()


@pytest.mark.parametrize("how", ["restored", "reset to an earlier copy"])
def test_restored_or_rolled_back_cluster_starts_a_new_timeline(
    shipped: SimpleNamespace, folder: Path, tmp_path: Path, how: str
) -> None:
    if how == "restored":  # the restore uses the same cluster token, so the member ID is the same
        data = restore(tmp_path, folder).data_dir
    else:
        data, ahead = (shutil.copytree(shipped.data, tmp_path / name) for name in ("data", "ahead"))
        with running(ahead, backup_dir=str(folder)) as client:
            put_shipped(client, folder, "lost")
        with running(data) as client:  # the log grows past the end of the timeline before shipping resumes
            client.put("x", "v")
            client.delete("x")
    before = files_of(folder)
    with running(data, backup_dir=str(folder)) as client:
        put_shipped(client, folder, "new", 2)
    assert before.items() <= files_of(folder).items()
    old, new = timelines(folder)
    if how != "restored":
        assert "lacks writes that another one has" in restore(tmp_path, folder).refusal()
    done = restore(tmp_path, folder, *([] if how == "restored" else [f"--timeline={new.name}"]))
    assert done.keys() == [*"abcd", "new"]
    assert re.search(f"other timelines.*\n.*\n  {old.name} ", done.said)
    assert restore(tmp_path, folder, at(shipped.changes[1].time_ns + 2000)).keys() == list("ab")


def test_clusters_that_share_a_folder_are_kept_apart(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    with running(tmp_path / "one", backup_dir=str(folder)) as one:
        put_shipped(one, folder, "one")
        with running(tmp_path / "two", backup_dir=str(folder), backup_on_bootstrap="warn") as two:
            put_shipped(two, folder, "two", 2)
        put_shipped(one, folder, "one more")
    assert "lacks writes that another one has" in restore(tmp_path, folder).refusal()
    assert [restore(tmp_path, one.bucket.location).keys() for one in timelines(folder)] == [
        ["one", "one more"],
        ["two"],
    ]


def test_restore_rejects_a_log_part_from_a_copy_of_the_cluster(
    shipped: SimpleNamespace, folder: Path, tmp_path: Path
) -> None:
    other = shutil.copytree(folder, tmp_path / "other")
    for name, place in (("original", folder), ("copy", other)):
        with running(shutil.copytree(shipped.data, tmp_path / name), backup_dir=str(place)) as client:
            for number in range(2 if name == "original" else 3):
                put_shipped(client, place, f"{name}{number}")
    foreign = max(other.rglob("*.log"))
    shutil.copy(foreign, folder / foreign.relative_to(other))
    assert f"{foreign.name} does not continue the part before it" in restore(tmp_path, folder).refusal()


@pytest.mark.parametrize("is_long", [False, True])
def test_shipping_recovers_after_an_outage_of_the_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_long: bool
) -> None:
    """The member retains unshipped entries up to a limit. Beyond it, the shipped log has a gap and a new base
    backup.
    """
    folder = tmp_path / "backups"
    is_up = threading.Event()
    real_put = Bucket.put

    def put(bucket: Bucket, name: str, *data: object) -> None:
        if not is_up.is_set():
            timed_out.append(name)
            is_up.wait()
            raise BucketError("timed out")
        real_put(bucket, name, *data)

    timed_out = []  # a base backup may be under way beside the log
    is_up.set()
    monkeypatch.setattr(Bucket, "put", put)
    if is_long:
        monkeypatch.setattr(shipper, "HELD_BYTES_MAX", 1000)
    folder.mkdir()
    with Member(backup_dir=str(folder), **QUICK_COMPACTION) as member, SyncClient(member.address) as client:
        put_shipped(client, folder, "before")
        is_up.clear()
        revisions = [client.put(f"k{number:02}", "v" * 1000).header.revision for number in range(40)]
        wait_for(lambda: metric(member, "lag_seconds") > 0.1, "the lag grows")
        is_up.set()
        put_shipped(client, folder, "z")
        wait_for(lambda: metric(member, "lag_seconds") == 0, "the lag ends")
        assert 1 <= metric(member, "failures_total") <= len(timed_out)
    assert len(timelines(folder)[0].bases()) == 1 + is_long
    assert len(restore(tmp_path, folder).keys()) == 42
    during = restore(tmp_path, folder, f"--at={revisions[9]}")
    assert "are missing from" in during.refusal() if is_long else len(during.keys()) == 11


def test_a_restart_with_a_shorter_retention_deletes_no_base_backup(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "first")
        oldest = wait_for(timelines(folder)[0].bases)[0]
    with running(tmp_path / "data", backup_dir=str(folder), backup_log_retention="1ms") as client:
        for key in "abcd":
            revision = client.put(key, "").header.revision
            wait_for(lambda: timelines(folder)[0].bases()[-1].revision == revision)  # noqa: B023
        assert oldest in timelines(folder)[0].bases()
        client.lower_cluster_limits()
        client.put("last", "")
        wait_for(lambda: oldest not in timelines(folder)[0].bases(), "the oldest base to be deleted")


def test_base_backups_are_renewed_and_old_ones_pruned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_writer, "RENEW_PARTS", 1)
    folder = tmp_path / "backups"
    with running(tmp_path / "data", backup_dir=str(folder), backup_log_retention="1ms") as client:
        for key in "abcd":
            put_shipped(client, folder, key)
            revision = client.get(key).header.revision
            wait_for(lambda: timelines(folder)[0].bases()[-1].revision == revision)  # noqa: B023
        wait_for(lambda: [base.revision for base in timelines(folder)[0].bases()] == [4, 5], "two bases are left")
    newest = max(folder.rglob("*.db"))
    flip_byte(newest, -20)
    done = restore(tmp_path, folder)
    assert f"used an older base backup, because {newest} is corrupt" in done.said
    assert done.keys() == list("abcd")
    max(folder.rglob("*.log")).unlink()
    assert f"{newest} is corrupt" in restore(tmp_path, folder).refusal()


@pytest.mark.parametrize(
    ("since", "free", "kept"),
    [
        (0, 10**12, [10, 20, 30, 40]),
        (25, 10**12, [20, 30, 40]),
        (99, 10**12, [30, 40]),
        (0, 10**6, [30, 40]),
        (0, 0, [40]),
    ],
)
def test_pruning_keeps_base_backups_according_to_retention_and_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, since: int, free: int, kept: list[int]
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**6, free=free))
    monkeypatch.setattr("kvstore.operations.backup.complete.disk.check_room", lambda *_: None)
    timeline = Timeline(Bucket(tmp_path))
    for index in (10, 20, 30, 40):
        timeline.bucket.put(Base(index, index, index).name, bytes(150_000))
        timeline.bucket.put(Part(index + 5, index - 4, 0, index + 5).name, b"entries")
    early = pruning.prune_log(timeline, since, 0)
    assert [base.last for base in timeline.bases()] == kept
    assert [span.end.last for span in spans(timeline.bases(), timeline.parts())] == [45]
    assert (len(timeline.parts()), early is not None) == (len(kept), free < 10**12)


def test_shipping_pauses_before_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "backups"
    folder.mkdir()
    with Member(backup_dir=str(folder)) as member, SyncClient(member.address) as client:
        put_shipped(client, folder, "a")
        with monkeypatch.context() as patch:
            patch.setattr(pruning, "reserve_bytes", lambda *_: 1 << 60)
            patch.setattr(pruning.shipped_log, "reserve_bytes", lambda *_: 1 << 60)
            client.put("b", "v")
            wait_for(lambda: metric(member, "failures_total") > 1, "shipping is refused")
            assert restore(tmp_path, folder).keys() == ["a"]
        wait_shipped(client, folder)


def test_log_retention_needs_a_unit_and_zero_disables_shipping(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="7 has no unit"):
        resolve({"backup-log-retention": "7"}, {})
    (tmp_path / "b").mkdir()
    with Member(backup_dir=str(tmp_path / "b"), backup_log_retention="0") as member, SyncClient(member.address) as one:
        one.put("a", "v")
        assert metric(member, "lag_seconds") == 0
    assert not (tmp_path / "b/log").exists()


@pytest.mark.parametrize("when", ["running", "stopped"])
def test_changing_the_encryption_key_triggers_a_new_base_backup(tmp_path: Path, when: str) -> None:
    folder = tmp_path / "backups"
    key = tmp_path / "key"
    key.write_text("ab" * 32)
    with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "a")
        if when == "running":
            key.write_text("cd" * 32)
            put_shipped(client, folder, "b")
            wait_for(lambda: len(timelines(folder)[0].bases()) == 2, "a second base backup")
    if when == "stopped":
        key.write_text("cd" * 32)
        with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(key)) as client:
            put_shipped(client, folder, "b")
            wait_for(lambda: len(timelines(folder)[0].bases()) == 2, "a second base backup")
    with running(tmp_path / "data", backup_dir=str(folder), backup_key_file=str(key)) as client:
        put_shipped(client, folder, "c")
    assert len(timelines(folder)[0].bases()) == 2, "the same key needs none"
    assert restore(tmp_path, folder, f"--key-file={key}").keys() == list("abc")


def test_cluster_upgraded_from_feature_level_0_starts_shipping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        # The cluster stays at feature level 0, as in an older release
        patch.setattr(FirstLevel, "poll_request", lambda _: b"")
        with running(tmp_path / "data") as client:
            client.put("a", "v")
    with running(tmp_path / "data", backup_dir=str(tmp_path / "backups")) as client:
        wait_shipped(client, tmp_path / "backups")


def test_no_log_parts_are_shipped_while_the_base_backup_does_not_fit_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "backups"
    monkeypatch.setattr(Engine, "size_bytes", lambda _: 1 << 60)
    monkeypatch.setattr(pruning, "reserve_bytes", lambda *_: 0)
    monkeypatch.setattr(pruning.shipped_log, "reserve_bytes", lambda *_: 0)
    folder.mkdir()
    with Member(backup_dir=str(folder)) as member, SyncClient(member.address) as client:
        wait_for(lambda: metric(member, "failures_total") > 0, "the base backup is refused")
        client.put("a", "v")
        failures = metric(member, "failures_total")
        wait_for(lambda: metric(member, "failures_total") > failures + 5, "several rounds of shipping")
        assert not list(folder.rglob("*.log"))
        monkeypatch.undo()
        put_shipped(client, folder, "b")
    assert restore(tmp_path, folder).keys() == list("ab")


def test_erasure_removes_the_value_from_the_local_backup_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_erasure, "RETRY_SECONDS", 0.01)
    folder = tmp_path / "backups"
    secret = secrets.token_bytes(24)
    with running(tmp_path / "data") as client:
        client.put("s", secret)
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        wait_shipped(client, folder)
        client.put("s", secret)
        client.delete("s")
        put_shipped(client, folder, "a")
        assert {Path(name).suffix for name in files_with(folder, secret)} == {".db", ".log"}
        with monkeypatch.context() as patch:
            patch.setattr(pruning, "reserve_bytes", lambda *_: 1 << 60)
            patch.setattr(pruning.shipped_log, "reserve_bytes", lambda *_: 1 << 60)
            patch.setattr(leftovers, "CATCH_UP_SECONDS", 0)
            client.erase_history("s")
            wait_for(lambda: "not enough disk space" in client.erasures().members[0].problem, "the cause is reported")
            assert restore(tmp_path, folder).keys() == ["a"], "the old files stay until they are replaced"
        wait_for(lambda: not client.erasures().pending(1), "the erasure")
        assert files_with(folder, secret) == files_with(tmp_path / "data", secret) == []
        put_shipped(client, folder, "b")
    (tmp_path / "data" / local_erasure.FINISHED_FILE).write_text("1 state-of-before-a-snapshot\n")
    bases = timelines(folder)[0].bases()
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        wait_for(lambda: not client.erasures().pending(1), "the other steps run again")
    assert timelines(folder)[0].bases() == bases
    assert restore(tmp_path, folder).keys() == list("ab")

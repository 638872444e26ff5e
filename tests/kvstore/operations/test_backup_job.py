"""Tests the built-in `backup` job. Neither a failure nor another cluster may cause a good backup to be deleted."""

import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.operations.backup.complete import codec, identity
from kvstore.operations.backup.complete.archive import KIND, UNCOPIED, Archive, Header, list_backups
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.pruning import prune_files
from kvstore.operations.backup.complete.timeline import Base, Timeline, new_name
from kvstore.operations.scheduled_jobs import backup_job
from kvstore.operations.scheduled_jobs import worker as jobs
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.pb.tasks_pb2 import TaskSchedule, TaskSetScheduleRequest
from kvstore.tasks.function import TaskOptions, make_task
from tests.kvstore.store.live import Live, LiveMember

DAY = 86_400 * 10**9


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[LiveMember]:
    (tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "remote").mkdir()
    settings = {"backup_dir": tmp_path / "local", "backup_url": (tmp_path / "remote").as_uri()}
    async with Live(tmp_path, 1, backup_key_file=tmp_path / "key", backup_log_retention=0, **settings) as live:
        yield live.running[0]


async def back_up(member: LiveMember, task: str = "", attempt: int = 1, **arguments: object) -> dict:
    await member.kv.Put(PutRequest(key=b"so that the name differs"))
    return await backup_job.BackupJob(
        member.server.replica, member.server.backups, member.server.shipper, task, attempt
    ).run(**arguments)


def names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir() if not path.name.startswith(identity.PREFIX)}


def failing(error: Exception) -> Callable:
    def fail(*_: object) -> None:
        raise error

    return fail


@pytest.mark.parametrize("step", ["key", "trial", "copy"])
async def test_failed_jobs_do_not_prune_good_backups(member: LiveMember, tmp_path: Path, step: str) -> None:
    good = [Path((await back_up(member))["file"]).name for _ in range(2)]
    target = {"key": (codec, "read_key"), "trial": (backup_job, "_try_restore"), "copy": (Bucket, "upload")}[step]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*target, failing(BackupError(step)))
        for _ in range(3):
            with pytest.raises(BackupError, match=step):
                await back_up(member, keep=2, try_restore=step == "trial")
    assert names(tmp_path / "remote") == set(good) <= names(tmp_path / "local")
    assert len(names(tmp_path / "local")) == 2 + 2 * (step == "copy"), "uncopied backups are counted apart"
    newer, newest = [Path((await back_up(member, keep=2))["file"]) for _ in range(2)]
    assert names(tmp_path / "local") == names(tmp_path / "remote") == {newer.name, newest.name}
    with newest.open("rb") as file:
        archive = Archive(file, "", codec.read_keys(tmp_path / "key"))
        archive.verify()
    assert archive.is_encrypted


@pytest.mark.parametrize("has_url", [False, True])
async def test_job_fails_while_its_destination_is_unmounted(tmp_path: Path, has_url: bool) -> None:
    (share := tmp_path / "share").mkdir()
    settings = {"backup_dir": tmp_path / "local", "backup_url": share.as_uri()} if has_url else {"backup_dir": share}
    async with Live(tmp_path, 1, backup_log_retention=0, **settings) as live:
        await back_up(member := live.running[0])
        share.rename(tmp_path / "unmounted")
        with pytest.raises(codec.BackupError, match="has vanished"):
            await back_up(member)
        assert not share.exists()
        (tmp_path / "unmounted").rename(share)
        await back_up(member)


async def test_job_with_a_url_only_warns_of_a_lost_local_folder(member: LiveMember, tmp_path: Path) -> None:
    assert "warning" not in await back_up(member)
    (tmp_path / "local").rename(tmp_path / "gone")
    assert "has vanished" in (await back_up(member))["warning"]
    assert (len(names(tmp_path / "remote")), member.server.shipper.folder_problem) == (2, "")


async def test_job_reports_all_its_warnings(
    member: LiveMember, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await back_up(member)
    (tmp_path / "local").rename(tmp_path / "gone")
    monkeypatch.setattr(Bucket, "delete", failing(BackupError("locked")))
    assert "old backups: locked; the backup folder has vanished" in (await back_up(member, keep=1))["warning"]


@pytest.mark.slow
async def test_job_reports_what_it_has_deleted(member: LiveMember, tmp_path: Path) -> None:
    results = [await back_up(member) for _ in range(3)]
    assert not any("deleted" in one for one in results)
    first, second, _ = [Path(one["file"]).name for one in results]
    (tmp_path / "remote" / first).write_text("unreadable")
    expected = f"2 in {tmp_path}/local ({first} to {second}); 1 in {tmp_path}/remote ({second})"
    assert (await back_up(member, keep=2))["deleted"] == expected


async def test_retry_of_a_job_goes_to_another_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(job: backup_job.BackupJob) -> dict:
        tried.append(job._replica.config.name)
        if tried[-1] == tried[0]:
            raise BackupError("has vanished")
        return {}

    tried: list[str] = []
    monkeypatch.setattr(backup_job.BackupJob, "run", run)
    monkeypatch.setattr(jobs, "POLL_SECONDS", 0.01)
    settings = {"backup_dir": tmp_path / "local", "backup_log_retention": 0}
    async with Live(tmp_path, 2, **settings) as live, Client(live.running[0].url, timeout=20) as client:
        task = make_task("backup", [], {}, TaskOptions(retries=1, queue=BACKUP_QUEUE))
        await client.tasks.submit([task])
        assert (await client.tasks.get(task.id, wait=True)).state == "done", tried


async def test_all_attempts_of_a_job_count_as_one_backup_for_retention(member: LiveMember, tmp_path: Path) -> None:
    first = await back_up(member, "monday", keep=2)
    for attempt in (1, 2, 3):
        last = await back_up(member, "tuesday", attempt, keep=2)
    assert names(tmp_path / "remote") == {Path(one["file"]).name for one in (first, last)}


async def test_job_succeeds_with_a_warning_if_pruning_fails(
    member: LiveMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    await back_up(member)
    monkeypatch.setattr(Bucket, "delete", failing(BackupError("locked")))
    assert (await back_up(member, keep=1))["warning"] == "could not delete old backups: locked"


@pytest.mark.parametrize("encrypted", ["local", "remote"])
async def test_member_without_the_key_refuses_to_add_an_unencrypted_backup(
    member: LiveMember, tmp_path: Path, encrypted: str
) -> None:
    await back_up(member)
    other = {"backup_url": ""} if encrypted == "local" else {"backup_dir": tmp_path / "empty"}
    member.server.replica.config = replace(member.config, backup_key_file=None, **other)
    with pytest.raises(BackupError, match="this member has no --backup-key-file"):
        await back_up(member)
    assert len(names(tmp_path / encrypted)) == 1


async def test_member_without_the_key_adds_no_backup_beside_the_encrypted_log_of_another_cluster(
    member: LiveMember, tmp_path: Path
) -> None:
    encrypted = Path((await back_up(member))["file"])
    Timeline.of(Bucket(tmp_path / "other"), new_name(1, DAY)).bucket.upload(Base(1, 1, DAY).name, encrypted)
    member.server.replica.config = replace(
        member.config, backup_key_file=None, backup_dir=tmp_path / "other", backup_url=""
    )
    with pytest.raises(BackupError, match="this member has no --backup-key-file"):
        await back_up(member)


@pytest.mark.slow
async def test_trial_restore_of_an_encrypted_backup_stays_in_the_data_directory(
    member: LiveMember, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def note(folder) -> None:
        scratch.append((Path(folder.name).parent, bool(os.listdir(folder.name))))
        cleanup(folder)

    scratch = []
    cleanup = backup_job.tempfile.TemporaryDirectory.cleanup
    monkeypatch.setattr(backup_job.tempfile.TemporaryDirectory, "cleanup", note)
    await back_up(member, try_restore=True)
    assert scratch == [(member.config.data_dir, True), (member.config.data_dir, False)]


def test_pruning_deletes_only_older_readable_backups_of_this_cluster(tmp_path: Path) -> None:
    position = {"cluster_id": 1, "index": 1, "term": 1, "revision": 1, "compact_revision": 0}
    own = Header(**position, member="m", time_ns=30 * DAY, version="", is_current=True, files={})
    own = replace(own, timeline=new_name(1, 10 * DAY))
    kept = [
        own,
        replace(own, time_ns=99 * DAY),  # dated by a wrong clock
        replace(own, time_ns=20 * DAY, timeline=new_name(1, 5 * DAY)),  # from another cluster with the same ID
        replace(own, time_ns=9 * DAY, timeline=""),  # written by an earlier release, before this cluster existed
        replace(own, time_ns=21 * DAY, timeline="", cluster_id=2),
        replace(own, time_ns=30 * DAY + 10**6, member="other"),  # from a concurrent job
    ]
    pruned = [replace(own, time_ns=22 * DAY), replace(own, time_ns=11 * DAY, timeline="")]
    folder = Bucket(tmp_path)
    for header in kept + pruned:
        folder.put(header.file_name, codec.encode(KIND, header.to_json(), []))
    kept.append(replace(kept[2], time_ns=19 * DAY))
    folder.put(UNCOPIED + kept[-1].file_name, codec.encode(KIND, kept[-1].to_json(), []))
    folder.put("kvstore-1970-01-02T00-00-00Z-1.db", b"unreadable")
    with pytest.raises(BackupError, match="below feature level 2"):
        prune_files(folder, replace(own, timeline=""), 1)
    with pytest.raises(BackupError, match=r"skipped 2 of the files; .*00Z-1.db is archived or cannot be read"):
        prune_files(folder, own, 1)
    assert [one.header for one in list_backups(folder)] == [None, *sorted(kept, key=lambda one: one.time_ns)]


@pytest.mark.slow
@pytest.mark.parametrize("keep", [3, 0])
async def test_each_schedule_keeps_its_own_backups(member: LiveMember, tmp_path: Path, keep: int) -> None:
    async with Client(member.url) as client:
        for name, count in (("nightly", keep), ("hourly", 2)):
            task = make_task("backup", [], {"keep": count}, TaskOptions(queue=BACKUP_QUEUE))
            task.ClearField("id")
            schedule = TaskSchedule(name=name, every_ms=1000, paused=True, task=task)
            await client._calls.mutate(lambda e: e.tasks.SetSchedule, TaskSetScheduleRequest(schedule=schedule), None)
    nightly = [await back_up(member, f"nightly@{at}", keep=keep) for at in range(4)]
    hourly = [await back_up(member, f"hourly@{at}", keep=2) for at in range(4)]
    by_hand = await back_up(member, keep=1)
    expected = {Path(one["file"]).name for one in [*nightly[-keep:], *hourly[-2:], by_hand]}
    assert names(tmp_path / "local") == names(tmp_path / "remote") == expected


async def test_backups_of_the_same_time_and_revision_have_different_names(
    member: LiveMember, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = member.server.replica.agreed_time()
    monkeypatch.setattr(type(member.server.replica), "agreed_time", lambda _: now)
    for job in ("daily@1", "hourly@1"):
        await backup_job.BackupJob(member.server.replica, member.server.backups, member.server.shipper, job, 1).run()
    first, _ = [one.header for one in list_backups(Bucket(tmp_path / "remote"))]
    assert replace(first, member="other").file_name != first.file_name
    by_time = [replace(first, time_ns=DAY + 1000 * number, revision=number).file_name for number in range(20)]
    assert by_time == sorted(by_time)

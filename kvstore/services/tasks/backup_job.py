"""The built-in job `backup`: writes a complete backup to --backup-dir, copies it to --backup-url, and prunes both.

A failed job deletes no finished backup, and leaves no file that would later displace a good backup. If only the copy to
--backup-url has failed, the local file keeps the name prefix UNCOPIED, and such files are pruned separately.
"""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.backup.complete import disk
from kvstore.backup.complete.archive import UNCOPIED, Header
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.catalog import is_encrypted
from kvstore.backup.complete.codec import UNCHECKED_PLAINTEXT, BackupError, missing_key
from kvstore.backup.complete.drivers import Forbidden
from kvstore.backup.complete.pruning import prune_files
from kvstore.common.fsync import sync_directory
from kvstore.common.reserved import BACKUP_QUEUE, BACKUPS_KEPT
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.server import KvServer
from kvstore.state.tasks.tables.schedules import given_name, list_schedules

log = structlog.get_logger(__name__)

# The name prefix of a trial restore's folder. A member removes such folders at startup, and an erasure waits until they
# are gone.
TRIAL_PREFIX: Final = "snapshot-file-trial"
_KEEP_ALL: Final = 0  # the value of `keep` with which no backup is deleted


@final
class BackupJob:
    def __init__(self, server: KvServer, task_id: str = "", attempt: int = 0) -> None:
        self._server = server
        self._labels = {"job": task_id, "attempt": attempt}

    async def run(self, keep: int = BACKUPS_KEPT, try_restore: bool = False) -> dict[str, Any]:
        """Write a backup, and only then delete older ones.

        keep: how many backups to keep, including this one; 0 keeps all. Backups that a schedule retains are also kept.
        try_restore: whether to verify the backup by restoring it.
        """
        if type(keep) is not int or keep < 0:
            raise ValueError(f"keep must be a number of backups, or 0 for all, not {keep!r}")
        config = self._server.config
        assert config.backup_dir is not None, "only members with a backup directory take this job"

        await self._server.shipper.name_timeline()
        local = self._server.shipper.local
        destination = self._server.shipper.destination
        assert local is not None
        assert destination is not None
        # The listing is only a probe. It fails if the folder has vanished and there is no --backup-url.
        await in_daemon_thread(local.list)
        await self._refuse_if_encrypted(local)
        keep_by_schedule = await self._keep_by_schedule()

        header, path = await self._write(config.backup_dir, try_restore)
        name = header.file_name
        stat = await in_daemon_thread(path.stat)
        result = {"file": local.url(name), "bytes": stat.st_size}

        buckets = [local]
        if config.backup_url:
            try:
                await self._refuse_if_encrypted(destination)
                await in_daemon_thread(partial(destination.upload, name, path))
            except BackupError:
                await _prune(local, header, keep, keep_by_schedule, has_failed=True)
                raise
            result["url"] = destination.url(name)
            buckets.append(destination)
        await in_daemon_thread(partial(_move, path, path.with_name(name)))  # drops the prefix UNCOPIED

        reports = [await _prune(bucket, header, keep, keep_by_schedule, has_failed=False) for bucket in buckets]
        reports.append({"warning": self._server.shipper.job_warning})
        return {**result, **_merge_reports(reports)}

    async def _keep_by_schedule(self) -> dict[str, int]:
        """Return how many backups each backup schedule retains, by schedule name. Paused schedules are included."""
        keep_by_name = dict[str, int]()
        after = ""
        while page := list_schedules(self._server.store, after, count=100):
            for schedule in page:
                if (schedule.task.queue, schedule.task.name) == (BACKUP_QUEUE, "backup"):
                    keep_by_name[given_name(schedule.name)] = _keep_argument(schedule.task.payload)
            after = page[-1].name
            await asyncio.sleep(0)
        return keep_by_name

    async def _refuse_if_encrypted(self, bucket: Bucket) -> None:
        """Raise BackupError if the existing backups are encrypted and this member has no encryption key."""
        if self._server.config.backup_key_file is None:
            try:
                if await in_daemon_thread(partial(is_encrypted, bucket, self._server.cluster.timeline())):
                    raise missing_key(bucket.location)
            except Forbidden:
                log.warning(UNCHECKED_PLAINTEXT, to=bucket.location)

    async def _write(self, folder: Path, try_restore: bool) -> tuple[Header, Path]:
        """Write the backup with the name prefix UNCOPIED, which is removed once the file has been copied."""
        server = self._server
        # The staging folder has a fixed name, so that each job removes the files that a killed job has left.
        staging = folder / f".unfinished-{server.member_id:x}"
        clear = partial(shutil.rmtree, staging, ignore_errors=True)
        await in_daemon_thread(clear)
        try:
            key = await in_daemon_thread(server.backups.key)
            async with server.backups.frozen_copy(**self._labels) as frozen:
                header = frozen.header
                name = frozen.header.file_name
                await in_daemon_thread(partial(disk.check_room, folder, header.store_bytes))
                await in_daemon_thread(partial(Bucket(staging).put, name, frozen.encoded(key)))
            if try_restore:
                # A trial restore writes plaintext. For an encrypted backup it therefore runs in the data directory,
                # which holds the same values in plaintext anyway.
                scratch = server.config.data_dir if key else staging
                await _try_restore(staging / name, server.config.backup_key_file, scratch)
            path = folder / (UNCOPIED + name)
            await in_daemon_thread(partial(_move, staging / name, path))
        finally:
            await in_daemon_thread(clear)
        return header, path


def _keep_argument(payload: bytes) -> int:
    """Return the argument `keep` of a backup task, whose payload is [args, kwargs] in JSON."""
    try:
        args, kwargs = json.loads(payload or b"[[], {}]")
        if args:
            return int(args[0])
        return int(kwargs.get("keep", BACKUPS_KEPT))
    except (ValueError, TypeError, AttributeError, LookupError, OverflowError):
        return _KEEP_ALL  # an edit has made the arguments invalid, so the schedule's earlier backups all stay


def _merge_reports(reports: list[dict[str, str]]) -> dict[str, str]:
    """Join the distinct texts of each field."""
    merged = {}
    for field in ("deleted", "warning"):
        texts = [report[field] for report in reports if report.get(field)]
        if texts:
            merged[field] = "; ".join(dict.fromkeys(texts))
    return merged


def _move(source: Path, target: Path) -> None:
    source.replace(target)
    sync_directory(target.parent)


async def _prune(
    bucket: Bucket, newest: Header, keep: int, keep_by_schedule: dict[str, int], *, has_failed: bool
) -> dict[str, str]:
    """Delete old backups, and return the texts "deleted" and "warning" for the job's result, where they apply.

    A failure to delete is only a warning, since retrying the job would add yet another backup.

    has_failed: whether the newest backup could not be copied to --backup-url.
    """
    if keep == _KEEP_ALL:
        return {}

    report: dict[str, str] = {}
    deleted: list[str] = []
    prune = partial(
        prune_files, bucket, newest, keep, has_failed=has_failed, on_delete=deleted.append, schedules=keep_by_schedule
    )
    try:
        await in_daemon_thread(prune)
    except BackupError as error:
        log.warning("could not delete old backups", reason=str(error))
        report["warning"] = f"could not delete old backups: {error}"

    if deleted:
        newest_deleted = deleted[0]
        oldest_deleted = deleted[-1]
        span = oldest_deleted if oldest_deleted == newest_deleted else f"{oldest_deleted} to {newest_deleted}"
        report["deleted"] = f"{len(deleted)} in {bucket.location} ({span})"
    return report


async def _try_restore(file: Path, key_file: Path | None, scratch: Path) -> None:
    """Restore a backup and read all its rows, in a subfolder of `scratch`. Raises RuntimeError.

    This runs an operator's commands in subprocesses, so it does not slow down the member's event loop.
    """
    key_flags = [f"--key-file={key_file}"] if key_file else []
    await _run_trial(
        scratch, lambda folder: ["kvstore", "restore", f"--from={file}", f"--data-dir={folder}/data", *key_flags]
    )
    await _run_trial(
        scratch, lambda _: ["kvstore.kvctl.main", "backup", "verify", "--deep", *key_flags, "--", str(file)]
    )


async def _run_trial(scratch: Path, command: Callable[[str], list[str]]) -> None:
    """Run a Python module. `command` gets a temporary directory, and returns the module's name and arguments."""
    folder = await in_daemon_thread(partial(tempfile.TemporaryDirectory, prefix=TRIAL_PREFIX, dir=scratch))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", *command(folder.name)),
        stdout=DEVNULL,
        stderr=PIPE,
        env={**os.environ, "TMPDIR": folder.name},
    )
    try:
        _, stderr = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await in_daemon_thread(folder.cleanup)
    if process.returncode:
        _, _, last_line = stderr.decode(errors="replace").strip().rpartition("\n")  # earlier lines report the progress
        raise RuntimeError(f"the backup cannot be restored: {last_line}")

"""The built-in job `backup`: writes a complete backup to --backup-dir, copies it to --backup-url, and prunes both.

A failed job deletes no finished backup, and leaves no file that would later displace a good backup. If only the copy to
--backup-url has failed, the local file keeps the name prefix UNCOPIED, and such files are pruned separately.
"""

import asyncio
import os
import shutil
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.fsync import sync_directory
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.archive import UNCOPIED, Header
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import is_encrypted
from kvstore.operations.backup.complete.codec import UNCHECKED_PLAINTEXT, BackupError, missing_key
from kvstore.operations.backup.complete.drivers import Forbidden
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.operations.scheduled_jobs import BACKUPS_KEPT
from kvstore.operations.scheduled_jobs.backup_retention import Retention, read_keep_by_schedule
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)

# The name prefix of a trial restore's folder. A member removes such folders at startup, and an erasure waits until they
# are gone.
TRIAL_PREFIX: Final = "snapshot-file-trial"


@final
class BackupJob:
    def __init__(
        self, replica: Replica, backups: Backups, shipper: LogShipper, task_id: str = "", attempt: int = 0
    ) -> None:
        self._replica = replica
        self._backups = backups
        self._shipper = shipper
        self._labels = {"job": task_id, "attempt": attempt}

    async def run(self, keep: int = BACKUPS_KEPT, try_restore: bool = False) -> dict[str, Any]:
        """Write a backup, and only then delete older ones.

        keep: how many backups to keep, including this one; 0 keeps all. Backups that a schedule retains are also kept.
        try_restore: whether to verify the backup by restoring it.
        """
        if type(keep) is not int or keep < 0:
            raise ValueError(f"keep must be a number of backups, or 0 for all, not {keep!r}")
        config = self._replica.config
        assert config.backup_dir is not None, "only members with a backup directory take this job"

        local = await self._prepare_local_folder()
        retention = Retention(keep, await read_keep_by_schedule(self._replica.store))
        header, path = await self._write(config.backup_dir, try_restore)
        name = header.file_name
        stat = await in_daemon_thread(path.stat)
        result = {"file": local.url(name), "bytes": stat.st_size}

        buckets = [local]
        if config.backup_url:
            try:
                remote = await self._upload(name, path)
            except BackupError:
                await retention.prune(local, header, has_upload_failed=True)
                raise
            result["url"] = remote.url(name)
            buckets.append(remote)
        await in_daemon_thread(partial(_move, path, path.with_name(name)))  # drops the prefix UNCOPIED

        for bucket in buckets:
            await retention.prune(bucket, header)
        return {**result, **self._report(retention)}

    async def _prepare_local_folder(self) -> Bucket:
        """Return the bucket of --backup-dir. Raises BackupError if no backup should be written there."""
        await self._shipper.name_timeline()  # a backup identifies its cluster by this name
        local = self._shipper.local
        assert local is not None
        # The listing fails if the folder has vanished. With --backup-url it does not, as the folder may be temporary.
        await in_daemon_thread(local.list)
        await self._refuse_if_encrypted(local)
        return local

    async def _upload(self, name: str, path: Path) -> Bucket:
        """Copy the backup to --backup-url, and return that bucket. Raises BackupError."""
        remote = self._shipper.destination
        assert remote is not None
        await self._refuse_if_encrypted(remote)
        await in_daemon_thread(partial(remote.upload, name, path))
        return remote

    def _report(self, retention: Retention) -> dict[str, str]:
        """Return the optional fields of the job's result."""
        report = {}
        if deleted := _join_distinct(retention.deletions):
            report["deleted"] = deleted
        if warning := _join_distinct([*retention.warnings, self._shipper.job_warning]):
            report["warning"] = warning
        return report

    async def _refuse_if_encrypted(self, bucket: Bucket) -> None:
        """Raise BackupError if the existing backups are encrypted and this member has no encryption key."""
        if self._replica.config.backup_key_file is None:
            try:
                if await in_daemon_thread(partial(is_encrypted, bucket, self._replica.cluster.timeline())):
                    raise missing_key(bucket.location)
            except Forbidden:
                log.warning(UNCHECKED_PLAINTEXT, to=bucket.location)

    async def _write(self, folder: Path, try_restore: bool) -> tuple[Header, Path]:
        """Write the backup with the name prefix UNCOPIED, which is removed once the file has been copied."""
        replica = self._replica
        # The staging folder has a fixed name, so that each job removes the files that a killed job has left.
        staging = folder / f".unfinished-{replica.member_id:x}"
        clear = partial(shutil.rmtree, staging, ignore_errors=True)
        await in_daemon_thread(clear)
        try:
            key = await in_daemon_thread(self._backups.key)
            async with self._backups.frozen_copy(**self._labels) as frozen:
                header = frozen.header
                if not header.is_current:
                    raise BackupError("the member could not reach a majority, so its backup may lack writes")
                name = frozen.header.file_name
                await in_daemon_thread(partial(disk.check_room, folder, header.store_bytes))
                await in_daemon_thread(partial(Bucket(staging).put, name, frozen.encoded(key)))
            if try_restore:
                # A trial restore writes plaintext. For an encrypted backup it therefore runs in the data directory,
                # which holds the same values in plaintext anyway.
                scratch = replica.config.data_dir if key else staging
                await _try_restore(staging / name, replica.config.backup_key_file, scratch)
            path = folder / (UNCOPIED + name)
            await in_daemon_thread(partial(_move, staging / name, path))
        finally:
            await in_daemon_thread(clear)
        return header, path


def _join_distinct(texts: list[str]) -> str:
    return "; ".join(text for text in dict.fromkeys(texts) if text)


def _move(source: Path, target: Path) -> None:
    source.replace(target)
    sync_directory(target.parent)


async def _try_restore(file: Path, key_file: Path | None, scratch: Path) -> None:
    """Restore a backup and read all its rows, in a subfolder of `scratch`. Raises RuntimeError.

    This runs an operator's commands in subprocesses, so it does not slow down the member's event loop.
    """
    key_flags = [f"--key-file={key_file}"] if key_file else []
    async with _trial_folder(scratch) as folder:
        await _run_module("kvstore", ["restore", f"--from={file}", f"--data-dir={folder}/data", *key_flags], folder)
    async with _trial_folder(scratch) as folder:
        await _run_module("kvstore.kvctl.main", ["backup", "verify", "--deep", *key_flags, "--", str(file)], folder)


@asynccontextmanager
async def _trial_folder(scratch: Path) -> AsyncIterator[str]:
    folder = await in_daemon_thread(partial(tempfile.TemporaryDirectory, prefix=TRIAL_PREFIX, dir=scratch))
    try:
        yield folder.name
    finally:
        await in_daemon_thread(folder.cleanup)


async def _run_module(module: str, arguments: list[str], temporary_folder: str) -> None:
    command = [sys.executable, "-P", "-m", module, *arguments]
    environment = {**os.environ, "TMPDIR": temporary_folder}
    process = await asyncio.create_subprocess_exec(*command, stdout=DEVNULL, stderr=PIPE, env=environment)
    try:
        _, stderr = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        _, _, last_line = stderr.decode(errors="replace").strip().rpartition("\n")  # earlier lines report the progress
        raise RuntimeError(f"the backup cannot be restored: {last_line}")

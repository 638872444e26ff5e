"""The built-in job `backup`: writes a complete backup to --backup-dir, copies it to --backup-url, and prunes both."""

import asyncio
import os
import shutil
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvstore.backup import bucket
from kvstore.backup.archive import FILE_NAME
from kvstore.common.redaction import redact_urls
from kvstore.server.fsync import sync_directory
from kvstore.server.server import KvServer

BACKUPS_KEPT: Final = 7


async def back_up(server: KvServer, keep: int = BACKUPS_KEPT, try_restore: bool = False) -> dict[str, Any]:
    """Write a backup, and only then delete older ones.

    keep: how many backups to keep, including this one; 0 keeps all.
    try_restore: whether the backup counts only after a trial restore.
    """
    if type(keep) is not int or keep < 0:
        raise ValueError(f"keep must be a number of backups, or 0 for all, not {keep!r}")
    folder = server.config.backup_dir
    assert folder is not None, "only members with a backup directory take this job"
    path = await _write_backup(server, folder, try_restore)
    made = {"file": str(path), "bytes": path.stat().st_size}
    await asyncio.to_thread(_prune, path.parent, keep, path)
    if url := server.config.backup_url:
        await asyncio.to_thread(bucket.upload, path, url)
        await asyncio.to_thread(_prune, url, keep, path)
        made["url"] = redact_urls(f"{url}/{path.name}")
    return made


async def _write_backup(server: KvServer, folder: Path, try_restore: bool) -> Path:
    # The name is fixed, so that each job removes what a killed one has left.
    staging = folder / f".unfinished-{server.member_id:x}"
    await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
    try:
        name = (await server.backups.write(bucket.Bucket(staging), server.backups.key())).file_name
        if try_restore:
            await _try_restore(staging / name, server.config.backup_key_file)
        await asyncio.to_thread((staging / name).replace, folder / name)
    finally:
        await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
    await asyncio.to_thread(sync_directory, folder)
    return folder / name


def _prune(location: str | Path, keep: int, newest: Path) -> None:
    if keep:
        bucket.prune(location, FILE_NAME.format("*", "*"), keep, newest.name)


async def _try_restore(file: Path, key_file: Path | None = None) -> None:
    """Restore a backup and read all its rows, next to its file. Raises RuntimeError.

    This runs the commands that an operator would use, so it does not slow down the member's event loop.
    """
    key = [f"--key-file={key_file}"] if key_file else []
    await _run_trial(file, lambda folder: ["kvstore", "restore", f"--from={file}", f"--data-dir={folder}/data", *key])
    await _run_trial(file, lambda _: ["kvstore.kvctl.main", "backup", "verify", "--deep", *key, "--", str(file)])


async def _run_trial(file: Path, command: Callable[[str], list[str]]) -> None:
    """Run a Python module. `command` gets a temporary directory, and returns the module's name and arguments."""
    folder = tempfile.TemporaryDirectory(prefix="restore-", dir=file.parent)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", *command(folder.name)),
        stdout=DEVNULL,
        stderr=PIPE,
        env={**os.environ, "TMPDIR": folder.name},
    )
    try:
        _, errors = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await asyncio.to_thread(folder.cleanup)
    if process.returncode:
        cause = errors.decode(errors="replace").strip().rpartition("\n")[2]  # earlier lines report the progress
        raise RuntimeError(f"the backup cannot be restored: {cause}")

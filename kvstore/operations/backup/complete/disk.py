"""Writes large files without filling the disk, and without replacing a good file by an incomplete one."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from kvstore.common.fsync import sync_directory
from kvstore.common.headroom import require_disk
from kvstore.common.paths import is_dir
from kvstore.errors import KvError
from kvstore.operations.backup.complete.codec import BackupError

PART: Final = ".part"  # the suffix of a file that is still being written


def check_room(folder: Path, needed: int, what: str = "write a backup") -> None:
    """Raise BackupError unless `needed` bytes fit into the folder, with a reserve for a member on the same disk."""
    try:
        require_disk(what, folder, needed)
    except KvError as error:
        raise BackupError(error.message.removeprefix("etcdserver: ")) from None


def create_private(path: Path) -> IO[bytes]:
    """Create a file that only its owner can read, because it will contain values and password hashes."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    return open(descriptor, "wb")


def make_folder(path: Path) -> None:
    """Create a directory and its parents durably."""
    if not is_dir(path):
        make_folder(path.parent)
        path.mkdir(exist_ok=True)
        sync_directory(path.parent)


@contextmanager
def replacing(path: Path, suffix: str = PART) -> Iterator[IO[bytes]]:
    """Open PATH.part for a `with` block. On success the file durably replaces PATH; on an error it is deleted."""
    if is_dir(path):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    part = path.with_name(path.name + suffix)
    # The temporary file may exist already, because of a crash or because another process is writing it. Such a process
    # notices the removal in its own `_is_named` check, and fails.
    part.unlink(missing_ok=True)
    with create_private(part) as file:
        try:
            yield file
            sync(file)
            if not _is_named(file, part):
                raise BackupError(f"another process has begun to write {path}")
            part.replace(path)
        except BaseException:
            if _is_named(file, part):
                part.unlink()
            raise
    sync_directory(path.parent)


def _is_named(file: IO[bytes], path: Path) -> bool:
    """Whether `path` still refers to the open file."""
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    return False


def sync(file: IO[bytes]) -> None:
    file.flush()
    os.fsync(file.fileno())

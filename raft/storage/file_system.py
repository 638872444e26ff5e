"""FileSystem: the few calls that the log makes to the operating system, so that a test can replace them.

Each call does one thing, may raise OSError, and promises no more than POSIX does: written bytes are durable after
`fdatasync`, and a created, renamed or removed name after `sync_directory`. raft.testing.disk.SimFileSystem loses,
reorders and tears everything that was not synced. All calls block, and release the interpreter lock while they wait.
"""

import contextlib
import fcntl
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias, final

from raft.errors import InUse

Buffer: TypeAlias = bytes | bytearray | memoryview
Write: TypeAlias = Callable[[int, list[Buffer], int], int]  # os.pwritev

BUFFERS_MAX = 1024  # IOV_MAX of Linux: pwritev refuses longer lists
DIRECTORY_MODE = 0o700
FILE_MODE = 0o600


def sync_data(descriptor: int) -> None:
    """Make the bytes of a file durable."""
    if sys.platform == "darwin":  # macOS has no fdatasync, and its fsync leaves the bytes in the drive's cache
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(descriptor)


class File(ABC):
    """An open file. Positions and sizes are in bytes."""

    @abstractmethod
    def pwritev(self, buffers: list[Buffer], offset: int) -> None:
        """Write all of `buffers`, one after the other. After an error, any part of them may be written."""

    @abstractmethod
    def pread(self, length: int, offset: int) -> bytes:
        """Read `length` bytes, or fewer at the end of the file."""

    @abstractmethod
    def fdatasync(self) -> None: ...

    @abstractmethod
    def truncate(self, size: int) -> None: ...

    @abstractmethod
    def size(self) -> int: ...

    @abstractmethod
    def close(self) -> None: ...

    def drop_cache(self) -> None:  # noqa: B027  # optional
        """Advise the system that the file will not be read soon. This changes no content and never fails."""


class FileSystem(ABC):
    @abstractmethod
    def make_directory(self, path: Path) -> None:
        """Durably create a directory (0700) and its missing parents. Does nothing if it exists."""

    @abstractmethod
    def names(self, path: Path) -> list[str]:
        """The names in the directory, sorted."""

    @abstractmethod
    def create(self, path: Path) -> File:
        """Create an empty file (0600). Raises FileExistsError."""

    @abstractmethod
    def open(self, path: Path) -> File: ...

    @abstractmethod
    def rename(self, old: Path, new: Path) -> None: ...

    @abstractmethod
    def unlink(self, path: Path) -> None: ...

    @abstractmethod
    def sync_directory(self, path: Path) -> None: ...

    @abstractmethod
    def lock(self, path: Path) -> File:
        """Lock `path` until the returned file is closed or the process ends. Raises InUse."""

    @abstractmethod
    def random_tag(self) -> int:
        """Return 64 random bits that no client can guess."""


@final
class OsFile(File):
    def __init__(self, descriptor: int, sync: Callable[[int], None] = sync_data, write: Write = os.pwritev) -> None:
        self._descriptor = descriptor
        self._sync = sync
        self._write = write

    def __del__(self) -> None:
        # Close the file only when its last reference is gone. A reader may still be using a segment that compaction has
        # removed. If we closed it earlier, its descriptor could be reused for another file during a pread.
        self.close()

    def pwritev(self, buffers: list[Buffer], offset: int) -> None:
        for i in range(0, len(buffers), BUFFERS_MAX):
            part = buffers[i : i + BUFFERS_MAX]
            size = sum(map(len, part))
            written = self._write(self._descriptor, part, offset)
            if written < size:
                self._write_rest(memoryview(b"".join(part))[written:], offset + written)
            offset += size

    def _write_rest(self, rest: memoryview, offset: int) -> None:
        """Write the remainder after a short write. If the cause persists (a full disk), this raises the error."""
        while rest:
            written = os.pwrite(self._descriptor, rest, offset)
            rest = rest[written:]
            offset += written

    def pread(self, length: int, offset: int) -> bytes:
        parts: list[bytes] = []
        while length > 0:
            part = os.pread(self._descriptor, length, offset)
            if not part:
                break
            parts.append(part)
            length -= len(part)
            offset += len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def fdatasync(self) -> None:
        self._sync(self._descriptor)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def drop_cache(self) -> None:
        if sys.platform == "linux":
            with contextlib.suppress(OSError):
                os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


@final
class OsFileSystem(FileSystem):
    def __init__(self, sync: Callable[[int], None] = sync_data, write: Write = os.pwritev) -> None:
        """`sync` and `write` take the place of `sync_data` and os.pwritev, for example to measure them."""
        self._sync = sync
        self._write = write

    def make_directory(self, path: Path) -> None:
        if path.is_dir():
            return
        self.make_directory(path.parent)
        with contextlib.suppress(FileExistsError):
            path.mkdir(DIRECTORY_MODE)
        self.sync_directory(path.parent)

    def names(self, path: Path) -> list[str]:
        return sorted(os.listdir(path))

    def create(self, path: Path) -> File:
        return OsFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, FILE_MODE), self._sync, self._write)

    def open(self, path: Path) -> File:
        return OsFile(os.open(path, os.O_RDWR), self._sync, self._write)

    def rename(self, old: Path, new: Path) -> None:
        os.rename(old, new)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def sync_directory(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> File:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(descriptor)
            raise InUse(f"{path.parent} is open in another process") from error
        except OSError:
            os.close(descriptor)
            raise
        return OsFile(descriptor)

    def random_tag(self) -> int:
        return int.from_bytes(os.urandom(8), "little")

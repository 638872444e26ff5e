"""The requests that a Bucket sends to a folder or an object store. Everything here blocks, and raises BucketError.

A driver makes each request once and reports the cause of a failure. Deadlines and retries are left to bucket.py.
The driver for folders is here, and that for object stores is in object_driver/.

A folder syncs every file to disk, and has no deadlines: if a share hangs, the lag of the shipped log grows. Object Lock
and stores without bulk delete need no setting. If the newest base backup has expired or been archived, the member takes
a new one. A restore that needs an archived file names it, and the operator must first restore that file in S3.
"""

import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol, final

from kvstore.common.redaction import redact_urls
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.codec import PIECE_BYTES, BackupError


class BucketError(BackupError):
    """A request to a bucket failed. The message names the path or URL and the cause."""

    def __init__(self, message: str) -> None:
        super().__init__(redact_urls(message))


class Missing(BucketError):
    """There is no such file."""


class Forbidden(BucketError):
    """The credentials are valid, but lack a permission."""


class Archived(BucketError):
    """The file is in a storage class from which it cannot be read."""


class Transient(BucketError):
    """The same request may succeed if it is repeated."""


class TimedOut(Transient):
    """The request has missed its deadline. It may still take effect."""


def is_fault_of_file(error: BackupError) -> bool:
    """Whether the error concerns only one file (corrupt, missing or archived), so that other files may be readable."""
    return not isinstance(error, BucketError) or isinstance(error, Missing | Archived)


class Stored(NamedTuple):
    name: str
    size: int


class Driver(Protocol):
    """Access to one kind of storage. Paths are relative and have no final slash. `seconds` is a request's timeout."""

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        """Store a file durably. It becomes visible only when it is complete."""

    def get(self, path: str, offset: int, seconds: float) -> Iterator[Any]:
        """Yield a file's content in buffers, from `offset` on. `seconds` is the longest wait for the next data."""

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        """Return the files directly in a folder whose names sort after `after`. A missing folder has none."""

    def folders(self, folder: str, seconds: float) -> list[str]:
        """Return the names of the folders directly in a folder."""

    def delete(self, path: str, seconds: float) -> None: ...


@final
class FolderDriver:
    """The driver for a local folder. It ignores timeouts, so a caller that must not hang calls it in a thread."""

    def __init__(self, root: Path, check: Callable[[], None] | None) -> None:
        """`check` raises if `root` is not the expected folder, as when its disk is no longer mounted."""
        self._root = root
        self._check = check or (lambda: None)

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        if isinstance(pieces, bytes):
            pieces = [pieces]
        with self._request(path) as target:
            disk.make_folder(target.parent)
            # Members that share a folder may write the same file at the same time.
            with disk.replacing(target, f".{secrets.token_hex(4)}{disk.PART}") as file:
                synced_bytes = 0
                for piece in pieces:
                    disk.check_room(target.parent, len(piece))
                    file.write(piece)
                    # Sync in steps, because one large fsync would delay the fsyncs of a member's log.
                    if file.tell() - synced_bytes >= PIECE_BYTES:
                        disk.sync(file)
                        synced_bytes = file.tell()

    def get(self, path: str, offset: int, seconds: float) -> Iterator[bytes]:
        with self._request(path) as source, source.open("rb") as file:
            if offset:
                file.seek(offset)
            yield from iter(partial(file.read, PIECE_BYTES), b"")

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        files = []
        with self._request(folder) as path:
            for entry in _entries(path):
                if entry.name <= after or entry.name.endswith(disk.PART):
                    continue
                with suppress(FileNotFoundError):  # the file was pruned meanwhile
                    if entry.is_file():
                        files.append(Stored(entry.name, entry.stat().st_size))
        return files

    def folders(self, folder: str, seconds: float) -> list[str]:
        with self._request(folder) as path:
            return [entry.name for entry in _entries(path) if entry.is_dir()]

    def delete(self, path: str, seconds: float) -> None:
        with self._request(path) as target:
            target.unlink()

    @contextmanager
    def _request(self, path: str) -> Iterator[Path]:
        """Yield the full path for a request. Check the folder before and after, and turn OSError into BucketError."""
        try:
            self._check()
            try:
                yield self._root / path
            finally:
                self._check()
        except OSError as error:
            error_class = {FileNotFoundError: Missing, PermissionError: Forbidden}.get(type(error), BucketError)
            raise error_class(f"{self._root / path}: {error.strerror or error}") from error


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError:
        return []

"""The items to import: the files of a directory, or the validated records of a single file."""

import os
import sqlite3
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.kvctl.failures import LeftOut
from kvstore.kvctl.formats import quote
from kvstore.kvctl.importing.records import Problem, Record

REQUEST_OVERHEAD_BYTES: Final = 64  # the size of a put request without its key and value


@dataclass(frozen=True, slots=True)
class Item:
    name: str  # for messages: a relative path, or a position such as "line 7"
    key: bytes
    size: int  # the size of the value in bytes
    load: Callable[[], bytes]  # returns the value; raises OSError
    deadline: float | None = None  # when the key expires, in seconds since 1970
    is_leased: bool = False


def _put_problem(key: bytes, size: int, request_bytes_max: int) -> str:
    """Return why a value of this size cannot be put under this key, or "" if it can."""
    if not key:
        return "an empty key"
    if len(key) + size + REQUEST_OVERHEAD_BYTES > request_bytes_max:
        return f"{size} bytes are over the request limit of {request_bytes_max}"
    return ""


def scan_folder(root: Path, prefix: bytes, request_bytes_max: int, left_out: LeftOut) -> Iterator[Item]:
    """Yield the files, skipping symbolic links and what is unreadable or too large."""

    def refuse(error: OSError) -> None:
        left_out.add(os.path.relpath(error.filename or root, root), error.strerror or str(error))

    for folder, folders, files in os.walk(root, onerror=refuse):
        # Git's own files are no part of a checkout, and may hold the password of a remote.
        folders[:] = sorted(name for name in folders if name != ".git")
        # `os.walk` silently skips links to folders. Treat them as files, so that they are reported.
        linked_folders = [name for name in folders if os.path.islink(os.path.join(folder, name))]
        for name in sorted({*files, *linked_folders} - {".git"}):
            path = os.path.join(folder, name)
            relative = os.path.relpath(path, root)
            try:
                status = os.lstat(path)
            except OSError as error:
                left_out.add(relative, error.strerror or str(error))
                continue
            key = prefix + os.fsencode(relative)
            if stat.S_ISLNK(status.st_mode):
                advice = f"; for a mounted ConfigMap or Secret, name {path}/ instead" if relative == "..data" else ""
                left_out.add(relative, f"a symbolic link{advice}")
            elif not stat.S_ISREG(status.st_mode):
                left_out.add(relative, "not a regular file")
            elif cause := _put_problem(key, status.st_size, request_bytes_max):
                left_out.add(relative, cause)
            elif not os.access(path, os.R_OK):
                left_out.add(relative, "Permission denied")
            else:
                yield Item(relative, key, status.st_size, Path(path).read_bytes)


class StagedRecords:
    """Holds a file's records in a temporary database until they are put.

    It finds duplicate keys without keeping all keys in memory.
    """

    def __init__(self, prefix: bytes, request_bytes_max: int) -> None:
        self._prefix = prefix
        self._request_bytes_max = request_bytes_max
        self._db = sqlite3.connect("")  # a private file that disappears with the process
        self._db.execute("CREATE TABLE records (key BLOB UNIQUE, location TEXT, value BLOB, deadline REAL, leased)")

    def add(self, record: Record) -> Problem | None:
        """Stage a record. If its key already has another value, drop the earlier record and report it as a problem."""
        key = self._prefix + record.key
        if cause := _put_problem(key, len(record.value), self._request_bytes_max):
            return Problem(record.location, cause)
        earlier = self._db.execute("SELECT location, value FROM records WHERE key = ?", (key,)).fetchone()
        self._db.execute(
            "REPLACE INTO records VALUES (?, ?, ?, ?, ?)",
            (key, record.location, record.value, record.deadline, record.is_leased),
        )
        if earlier is None:
            return None

        earlier_location, earlier_value = earlier
        if earlier_value == record.value:
            return None
        return Problem(
            earlier_location, f"the key {quote(key)} gets another value at {record.location}", is_collision=True
        )

    def __len__(self) -> int:
        return int(self._db.execute("SELECT count(*) FROM records").fetchone()[0])

    def __iter__(self) -> Iterator[Item]:
        for key, location, value, deadline, is_leased in self._db.execute("SELECT * FROM records ORDER BY key"):
            yield Item(location, key, len(value), partial(bytes, value), deadline, bool(is_leased))

    def close(self) -> None:
        self._db.close()

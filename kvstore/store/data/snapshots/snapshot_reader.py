"""Reads a snapshot that this member sends. It is a *frozen copy*: a folder of hard links to the store's files.

The header identifies each file, so that a receiver can keep the complete files of an interrupted transfer. A small,
mutable file is identified by its SHA-256. An immutable one gets a *tag*, which is made from its metadata like an ETag,
so nothing large is read in advance.
"""

import errno
import hashlib
import os
import re
import shutil
from pathlib import Path
from typing import Final, final

from raft.snapshot import SnapshotFile, SnapshotReader
from raft.types import SnapshotMeta

TAG_PREFIX: Final = "0" * 32  # a tag takes the place of a SHA-256 in hex, which never begins like this
_IMMUTABLE_NAME: Final = re.compile(r"[0-9]+\.(sst|blob)")


def _checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _tag(path: Path, member_id: int) -> str:
    """The name alone would not identify a file, because every database numbers its files from 1."""
    stat = path.stat()
    identity = f"{member_id} {path.name} {stat.st_size} {stat.st_mtime_ns}"
    return TAG_PREFIX + hashlib.sha256(identity.encode()).hexdigest()[len(TAG_PREFIX) :]


@final
class FolderReader(SnapshotReader):
    """Reads a frozen copy, possibly for several transfers at once. `close` removes the frozen copy's folder."""

    def __init__(self, folder: Path, meta: SnapshotMeta) -> None:
        self._folder = folder
        self.meta = meta
        self.index = meta.index
        self.term = meta.term
        self.files = []

    def list_files(self, member_id: int) -> None:
        """Fill `files`. Blocks."""
        for path in sorted(self._folder.iterdir()):
            file_id = _tag(path, member_id) if _IMMUTABLE_NAME.fullmatch(path.name) else _checksum(path)
            self.files.append(SnapshotFile(path.name, path.stat().st_size, file_id))

    def read(self, name: str, offset: int, size: int) -> bytes:
        with (self._folder / name).open("rb", buffering=0) as file:
            data = os.pread(file.fileno(), size, offset)
        if len(data) != size:
            raise OSError(errno.EIO, f"{name} of the frozen copy {self._folder.name} has become shorter")
        return data

    def close(self) -> None:
        shutil.rmtree(self._folder)

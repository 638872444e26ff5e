"""Reads a snapshot that this member sends. It is a *frozen copy*: a folder of hard links to the store's files.

The receiver needs a checksum of every file. Most files are immutable and appear in one snapshot after another, so their
checksums are computed only once.
"""

import errno
import hashlib
import os
import re
import shutil
import time
from pathlib import Path
from typing import Final, NamedTuple, final

from raft.snapshot import SnapshotFile, SnapshotReader
from raft.types import SnapshotMeta

_HASH_BYTES: Final = 1 << 20


class FileKey(NamedTuple):
    """Identifies a file. The name alone would not, because another database may reuse it."""

    name: str
    inode: int
    modified_ns: int
    size: int


def is_immutable(name: str) -> bool:
    """Whether the RocksDB file with this name is immutable, as 000012.sst and 000013.blob are."""
    return re.fullmatch(r"[0-9]{1,20}\.(sst|blob)", name) is not None


def _checksum(path: Path) -> str:
    digest = hashlib.sha256()  # releases the GIL for each piece
    with path.open("rb", buffering=0) as file:
        began = time.monotonic()
        while piece := file.read(_HASH_BYTES):
            digest.update(piece)
            time.sleep(time.monotonic() - began)  # use only half a core, to leave time for clients
            began = time.monotonic()
    return digest.hexdigest()


@final
class FolderReader(SnapshotReader):
    """Reads a frozen copy, possibly for several transfers at once. `close` removes the frozen copy's folder."""

    def __init__(self, folder: Path, meta: SnapshotMeta) -> None:
        self._folder = folder
        self.meta = meta
        self.index = meta.index
        self.term = meta.term
        # Filled by `compute_checksums`.
        self.files = []
        self.reusable_checksums: dict[FileKey, str] = {}

    def compute_checksums(self, known: dict[FileKey, str]) -> None:
        """List the files with their checksums. `known` is the `reusable_checksums` of an earlier reader. Blocks."""
        for path in sorted(self._folder.iterdir()):
            stat = path.stat()
            key = FileKey(path.name, stat.st_ino, stat.st_mtime_ns, stat.st_size)
            checksum = known.get(key) or _checksum(path)
            self.files.append(SnapshotFile(path.name, stat.st_size, checksum))
            if is_immutable(path.name):
                self.reusable_checksums[key] = checksum

    def read(self, name: str, offset: int, size: int) -> bytes:
        with (self._folder / name).open("rb", buffering=0) as file:
            data = os.pread(file.fileno(), size, offset)
        if len(data) != size:
            raise OSError(errno.EIO, f"{name} of the frozen copy {self._folder.name} has become shorter")
        return data

    def close(self) -> None:
        shutil.rmtree(self._folder)

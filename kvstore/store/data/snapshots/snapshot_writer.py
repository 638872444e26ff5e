"""Writes a snapshot that this member receives, and checks it before it is installed (snapshots.py).

The caller checks names, sizes and each piece's checksum. Here the free space is checked before the first byte, and a
file that was announced with a hash is hashed as it arrives. Then the database must open, belong to this cluster, and
have the index, term and configuration that the header announced.
"""

import errno
import hashlib
import os
import shutil
import sys
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.common.fsync import sync_directory, sync_file, write_behind
from kvstore.common.paths import exists
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.layout import PART
from kvstore.store.data.snapshots.snapshot_reader import TAG_PREFIX
from kvstore.store.membership.member_lists import configuration_of
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc.store import MvccStore, StoreError, StoreOptions
from raft.snapshot import SnapshotFailed, SnapshotFile, SnapshotWriter
from raft.types import Index, SnapshotMeta

log = structlog.get_logger(__name__)

ROOM_BYTES: Final = 64 << 20  # disk space that must stay free besides the snapshot, since the log grows meanwhile
_DISK_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class InvalidSnapshot(SnapshotFailed):
    """The snapshot has failed a check. That of another source may pass."""


def _drop_from_page_cache(path: Path) -> None:
    """Let the next file reuse these pages. In a virtual machine, fresh pages can cost more than the rest of a write."""
    if sys.platform == "linux":
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@final
class FolderWriter(SnapshotWriter):
    """Writes a received snapshot into a folder. The same writer is reused until `finish` has succeeded.

    Files arrive one after the other. Until the snapshot is complete, each is named by its hash or tag, and that name
    ends in `.part` until the file is durable. So a later snapshot reuses the complete files, also after a restart.

    All methods hold the lock, since `discard` may be called at any time from another thread.
    """

    def __init__(self, folders: StateFolders, cluster_id: int, options: StoreOptions) -> None:
        self.finished = False
        self.index = folders.partial_index()  # index of the snapshot being received or on disk; 0 if there is none
        self._folders = folders
        self._cluster_id = cluster_id
        self._options = options
        self._meta: SnapshotMeta | None = None  # None before `begin` and after `discard`
        self._files: dict[str, SnapshotFile] = {}
        self._digest = hashlib.sha256()  # of the file that is arriving
        self._lock = threading.RLock()

    @property
    def folder(self) -> Path:
        return self._folders.state(self.index) if self.finished else self._folders.partial_folder(self.index)

    def begin(self, meta: SnapshotMeta, files: list[SnapshotFile]) -> dict[str, int]:
        """Prepare the folder, and return how many bytes of each file have already arrived."""
        with self._lock:
            assert not self.finished
            if self._folders.state(meta.index) == self._folders.current:
                raise SnapshotFailed(
                    f"the state in use is already named after entry {meta.index}; "
                    "a snapshot can replace it after the cluster's next write"
                )
            if exists(self._folders.state(meta.index)):
                raise SnapshotFailed(f"the snapshot of entry {meta.index} is already being installed")

            self._meta = meta
            self._files = {file.name: file for file in files}
            self._reuse_folder(meta.index)
            received = {file.name: self._resume_file(file) for file in files}
            self._check_room(sum([file.size for file in files]) - sum(received.values()))
            return received

    def _reuse_folder(self, index: Index) -> None:
        """Reuse the folder of the previous snapshot, and keep only complete files that the new snapshot has too."""
        previous_folder = self.folder
        self.index = index  # this changes `self.folder`
        if exists(previous_folder):
            previous_folder.rename(self.folder)
        self.folder.mkdir(mode=0o700, exist_ok=True)
        file_ids = {file.sha256 for file in self._files.values()}
        for path in self.folder.iterdir():
            if path.name not in file_ids:
                path.unlink()

    def _resume_file(self, file: SnapshotFile) -> int:
        """Return how many bytes of a file have already arrived: all, or none."""
        if not file.size:
            self._append(file, 0, b"")  # `write` is never called for an empty file
        return file.size if exists(self.folder / file.sha256) else 0

    def _check_room(self, needed: int) -> None:
        free = self._folders.free_bytes()
        if free < needed + ROOM_BYTES:
            self.discard()  # free the partial snapshot's space, so that the disk does not fill up
            log.warning("refused a snapshot: not enough disk space", needed_bytes=needed, free_bytes=free)
            raise SnapshotFailed(
                f"the snapshot needs {needed} bytes of disk and {ROOM_BYTES} to spare, {free} are free"
            )

    def write(self, name: str, offset: int, data: bytes) -> None:
        with self._lock:
            if self._meta is None:
                raise SnapshotFailed("the partial snapshot has been discarded")
            file = self._files[name]
            if exists(self.folder / file.sha256):
                return  # a file with the same content has already arrived
            try:
                self._append(file, offset, data)
            except OSError as error:
                if error.errno in _DISK_FULL:
                    self.discard()
                raise

    def _append(self, file: SnapshotFile, offset: int, data: bytes) -> None:
        """Write a piece. After the last one, make the file durable and drop its `.part`."""
        part = self.folder / (file.sha256 + PART)
        if offset == 0:
            part.touch(mode=0o600)
            self._digest = hashlib.sha256()
        with part.open("r+b") as output:
            output.seek(offset)
            write_behind(output, data)

        has_hash = not file.sha256.startswith(TAG_PREFIX)
        if has_hash:
            self._digest.update(data)
        if offset + len(data) < file.size:
            return
        if has_hash and self._digest.hexdigest() != file.sha256:
            raise InvalidSnapshot(f"{file.name} of the snapshot of entry {self.index} failed its checksum")
        sync_file(part)
        _drop_from_page_cache(part)
        part.rename(self.folder / file.sha256)

    def finish(self) -> None:
        """Give the files their real names, check the database, and rename the folder to that of a complete state."""
        with self._lock:
            if self._meta is None:
                raise SnapshotFailed("the partial snapshot has been discarded")
            for file in self._files.values():
                # Link instead of renaming, because two files may have the same checksum.
                os.link(self.folder / file.sha256, self.folder / file.name)
            for sha256 in {file.sha256 for file in self._files.values()}:
                (self.folder / sha256).unlink()

            try:
                self._check_content(self._meta)
            except SnapshotFailed:
                self.discard()
                raise

            sync_directory(self.folder)
            self.folder.rename(self._folders.state(self.index))
            self.finished = True
            sync_directory(self._folders.path)

    def _check_content(self, meta: SnapshotMeta) -> None:
        """Check that the database has the cluster, position and configuration that the header announced."""
        try:
            store = MvccStore.open(self.folder, replace(self._options, engine=self._options.peek))
        except StoreError as error:
            raise InvalidSnapshot(str(error)) from error
        with closing(store):
            actual = (store.applied_index, store.applied_term, ClusterTable(store).cluster_id, configuration_of(store))
        expected = (meta.index, meta.term, self._cluster_id, (meta.configuration, meta.context))
        if actual != expected:
            raise InvalidSnapshot(f"the snapshot holds {actual}, and was announced as {expected}")

    def applied(self, index: Index) -> None:
        """Discard the partial snapshot if this member has applied the log up to the snapshot's index."""
        with self._lock:
            if not self.finished and self.index <= index:
                self.discard()

    def discard(self) -> None:
        with self._lock:
            if self.index and self.folder != self._folders.current:
                shutil.rmtree(self.folder, ignore_errors=True)
            self._meta = None
            self._files = {}
            self.index = 0
            self.finished = False

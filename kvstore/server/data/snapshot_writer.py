"""Writes a snapshot that this member receives, and checks it before it is installed (snapshots.py).

The node checks names and sizes. Here the free space is checked before the first byte, and the checksum of each file
after its last one. Then the database must open, belong to this cluster, and have the index, term and configuration that
the header announced.
"""

import errno
import hashlib
import os
import shutil
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.common.fsync import sync_directory, sync_file
from kvstore.mvcc.store import MvccStore, StoreError, StoreOptions
from kvstore.server.data.folders import StateFolders
from kvstore.server.members.member_lists import configuration_of
from kvstore.state.cluster.members import ClusterTable
from raft.snapshot import (
    SnapshotFailed,
    SnapshotFile,
    SnapshotWriter,
)
from raft.storage.file_system import sync_data
from raft.types import Index, SnapshotMeta

log = structlog.get_logger(__name__)

ROOM_BYTES: Final = 64 << 20  # disk space that must stay free besides the snapshot, since the log grows meanwhile
PART: Final = ".part"  # the suffix of an incomplete file
# Fsync at this interval, because a single fsync of a whole file would delay other fsyncs on the disk.
_SYNC_BYTES: Final = 256 << 10
_DISK_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class CorruptFile(SnapshotFailed):
    """A file does not match its checksum. It has been removed, and can be fetched from another member."""


@final
class FolderWriter(SnapshotWriter):
    """Writes a received snapshot into a folder. The same writer is reused until `finish` has succeeded.

    Until the snapshot is complete, each file is named by its checksum. The name ends in `.part` until the file is
    verified and durable. So received data can be reused for any snapshot that has the same file, whichever member sends
    it, and also after a restart. Several files may arrive at once, each of them in order.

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
            if self._folders.state(meta.index).exists():
                raise SnapshotFailed(f"the snapshot of entry {meta.index} is already being installed")

            self._meta = meta
            self._files = {file.name: file for file in files}
            self._reuse_folder(meta.index)
            received = {file.name: self._resume_file(file) for file in files}
            self._check_room(sum([file.size for file in files]) - sum(received.values()))
            return received

    def _reuse_folder(self, index: Index) -> None:
        """Reuse the folder of the previous snapshot, and keep only the files that the new snapshot has too."""
        previous_folder = self.folder
        self.index = index  # this changes `self.folder`
        if previous_folder.exists():
            previous_folder.rename(self.folder)
        self.folder.mkdir(mode=0o700, exist_ok=True)
        checksums = {file.sha256 for file in self._files.values()}
        for path in self.folder.iterdir():
            if path.name.removesuffix(PART) not in checksums:
                path.unlink()

    def _resume_file(self, file: SnapshotFile) -> int:
        """Prepare a file for writing, and return how many of its bytes have already arrived."""
        if (self.folder / file.sha256).exists():
            return file.size
        part = self.folder / (file.sha256 + PART)
        part.touch(mode=0o600)  # create the file here, because `write` is never called for an empty file
        size = part.stat().st_size
        if size < file.size:
            return size
        try:
            self._verify_and_keep(file)  # an earlier process may have exited before verifying the file
        except CorruptFile:
            return 0
        return size

    def _check_room(self, needed: int) -> None:
        free = self._folders.free_bytes()
        if free < needed + ROOM_BYTES:
            self.discard()  # free the partial snapshot's space, so that the disk does not fill up
            log.warning("refused a snapshot: not enough disk space", needed_bytes=needed, free_bytes=free)
            raise SnapshotFailed(f"the snapshot needs {needed} bytes of disk, {free} are free")

    def write(self, name: str, offset: int, data: bytes) -> None:
        with self._lock:
            if self._meta is None:
                raise SnapshotFailed("the partial snapshot has been discarded")
            file = self._files[name]
            if (self.folder / file.sha256).exists():
                return  # a file with the same content has already arrived
            try:
                self._write(self.folder / (file.sha256 + PART), offset, data)
            except OSError as error:
                if error.errno in _DISK_FULL:
                    self.discard()
                raise
            if offset + len(data) == file.size:
                self._verify_and_keep(file)

    def _write(self, path: Path, offset: int, data: bytes) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        start_offset = offset
        try:
            while data:
                written = os.pwrite(descriptor, data, offset)
                data = data[written:]
                offset += written
            if offset // _SYNC_BYTES > start_offset // _SYNC_BYTES:  # the write has crossed a multiple of _SYNC_BYTES
                sync_data(descriptor)
        finally:
            os.close(descriptor)

    def _verify_and_keep(self, file: SnapshotFile) -> None:
        """Make a complete file durable and drop its `.part`. If its checksum is wrong, remove it and raise."""
        part = self.folder / (file.sha256 + PART)
        # This hashing is not throttled, because the whole transfer waits for it.
        with part.open("rb") as content:
            checksum = hashlib.file_digest(content, "sha256").hexdigest()
        if part.stat().st_size != file.size or checksum != file.sha256:
            part.unlink()
            raise CorruptFile(f"{file.name} of the snapshot of entry {self.index} failed its checksum")
        sync_file(part)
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
            raise SnapshotFailed(str(error)) from error
        with closing(store):
            actual = (store.applied_index, store.applied_term, ClusterTable(store).cluster_id, configuration_of(store))
        expected = (meta.index, meta.term, self._cluster_id, (meta.configuration, meta.context))
        if actual != expected:
            raise SnapshotFailed(f"the snapshot holds {actual}, and was announced as {expected}")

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

"""Sends RocksDB's new files to the disk while they grow.

Otherwise the kernel keeps each until RocksDB syncs it, and the Raft log's next fsync waits behind 30 to 60 MB. The
option `bytes_per_sync` is meant for this, but rocksdict is built without its system call. This only saves time.
"""

import ctypes
import os
from concurrent.futures import Executor, Future
from contextlib import suppress
from pathlib import Path
from typing import Final, final

_GROWING: Final = 4  # the newest files: a table and a blob file each, of a flush and of a compaction
_BEGIN_WRITING: Final = 2  # SYNC_FILE_RANGE_WRITE
_ALL: Final = ctypes.c_int64(0)
_sync_file_range: Final = getattr(ctypes.CDLL(None), "sync_file_range", None)  # only Linux has it


@final
class WriteBack:
    def __init__(self, path: Path, threads: Executor) -> None:
        self._path = path
        self._threads = threads
        self._under_way: Future[None] | None = None
        self._sizes: dict[str, int] = {}  # of the newest files

    def push(self) -> None:
        """Begin to write what has come since the last call. Does not wait for the disk."""
        if _sync_file_range is None or (self._under_way is not None and not self._under_way.done()):
            return
        with suppress(OSError):  # a file may be gone, and RocksDB reports a disk that fails
            # Not in the thread, which would wait for the GIL after each name.
            names = [name for name in os.listdir(self._path) if name.endswith((".sst", ".blob"))]
            names.sort(key=lambda name: (name.index("."), name))
            before, self._sizes = self._sizes, {name: (self._path / name).stat().st_size for name in names[-_GROWING:]}
            grown = [self._path / name for name, size in self._sizes.items() if size > before.get(name, 0)]
            if grown:
                self._under_way = self._threads.submit(_begin_writing, grown)


def _begin_writing(files: list[Path]) -> None:
    assert _sync_file_range is not None
    for file in files:
        with suppress(OSError):
            descriptor = os.open(file, os.O_RDONLY)
            _sync_file_range(descriptor, _ALL, _ALL, _BEGIN_WRITING)
            os.close(descriptor)

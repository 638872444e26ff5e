"""Threads that shorten the event loop's waits for the disk. They affect only timing, never a result."""

import ctypes
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from time import perf_counter
from typing import Final, final

Values = list[bytes | None]  # one for each row key; None if the row does not exist
MultiGet = Callable[[list[bytes]], Values]

_THREADS: Final = 8
_ROWS_PER_JOB: Final = 16
_FROM_DISK_SECONDS: Final = 40e-6  # a slower row read probably hit the disk; reads from memory take 3 to 10 us

_GROWING_FILES_MAX: Final = 4  # a flush and a compaction each write one table file and one blob file
_BEGIN_WRITING: Final = 2  # SYNC_FILE_RANGE_WRITE
_WHOLE_FILE: Final = ctypes.c_int64(0)  # as both the offset and the length, 0 selects the whole file
_sync_file_range: Final = getattr(ctypes.CDLL(None), "sync_file_range", None)  # only Linux has it


def new_thread_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_THREADS, "store")  # the threads start on demand


def read_rows(threads: ThreadPoolExecutor, get: MultiGet, row_keys: list[bytes]) -> Values:
    """Read rows. If the first ones seem to come from the disk, the others are read in parallel."""
    # Threads help only if, after the first rows have been timed, enough rows remain for two parallel jobs.
    if len(row_keys) < 3 * _ROWS_PER_JOB:
        return get(row_keys)

    began = perf_counter()
    values = get(row_keys[:_ROWS_PER_JOB])
    rest = row_keys[_ROWS_PER_JOB:]
    if perf_counter() - began < _ROWS_PER_JOB * _FROM_DISK_SECONDS:
        return values + get(rest)

    parts = [rest[at : at + _ROWS_PER_JOB] for at in range(0, len(rest), _ROWS_PER_JOB)]
    for part_values in threads.map(get, parts):
        values += part_values
    return values


@final
class WriteBack:
    """Makes the kernel write RocksDB's new files to the disk while they grow.

    Otherwise the kernel buffers each file until RocksDB syncs it, and the Raft log's next fsync waits behind 30 to
    60 MB. The option `bytes_per_sync` is meant for this, but rocksdict is built without its system call.
    """

    def __init__(self, threads: ThreadPoolExecutor, path: Path) -> None:
        self._threads = threads
        self._path = path
        self._last_job: Future[None] | None = None
        self._newest_names: list[str] = []
        self._newest_sizes: dict[str, int] = {}
        self._listed_mtime_ns = 0  # the folder's modification time when the files were listed

    def start(self) -> None:
        """Start writing to the disk what RocksDB has added to its new files, without waiting."""
        if _sync_file_range is None:
            return
        if self._last_job is not None and not self._last_job.done():
            return

        with suppress(OSError):  # a file may have been deleted; RocksDB itself reports a failing disk
            previous_sizes = self._newest_sizes
            self._newest_sizes = {name: (self._path / name).stat().st_size for name in self._list_newest()}
            grown = [
                self._path / name for name, size in self._newest_sizes.items() if size > previous_sizes.get(name, 0)
            ]
            if grown:
                self._last_job = self._threads.submit(_begin_writing, grown)

    def _list_newest(self) -> list[str]:
        """Return the names of the newest files. A large store has thousands, so they are listed only after a change."""
        modified_at = self._path.stat().st_mtime_ns
        if modified_at != self._listed_mtime_ns:
            # List the folder on the event loop, because another thread would wait for the GIL after each name.
            names = [name for name in os.listdir(self._path) if name.endswith((".sst", ".blob"))]
            names.sort(key=_in_numeric_order)
            self._newest_names = names[-_GROWING_FILES_MAX:]
            self._listed_mtime_ns = modified_at
        return self._newest_names


def _in_numeric_order(file_name: str) -> tuple[int, str]:
    """Return a sort key that puts "1000000.sst" after "999999.sst"."""
    number, _, _ = file_name.partition(".")
    return len(number), file_name


def _begin_writing(files: list[Path]) -> None:
    assert _sync_file_range is not None
    for file in files:
        with suppress(OSError):
            descriptor = os.open(file, os.O_RDONLY)
            _sync_file_range(descriptor, _WHOLE_FILE, _WHOLE_FILE, _BEGIN_WRITING)
            os.close(descriptor)

"""The on-disk log as programs use it.

This module is never compiled, for the reasons that raft/public.py gives. The implementation is in disk_log.py.
"""

from pathlib import Path

from raft.storage.base import LogStorage
from raft.storage.directory import SEGMENT_BYTES
from raft.storage.disk_log import CACHE_BYTES, DiskLog
from raft.storage.file_system import FileSystem
from raft.types import Configuration, Index, Term
from raft.values import as_bytes, as_int


class SegmentedStorage(DiskLog, LogStorage):
    """A log in segment files. After the first disk error every call raises StorageError; an fsync is never retried.

    Reads may run concurrently with a save, reset or compact. Those three exclude each other.
    """

    def __init__(
        self,
        path: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        file_system: FileSystem | None = None,
    ) -> None:
        segment_bytes = as_int(segment_bytes)
        cache_bytes = as_int(cache_bytes)
        super().__init__(path, segment_bytes=segment_bytes, cache_bytes=cache_bytes, file_system=file_system)

    def reset(self, index: Index, term: Term, configuration: Configuration, context: bytes = b"") -> None:
        super().reset(as_int(index), as_int(term), configuration, as_bytes(context))

    def compact(self, index: Index, configuration: Configuration, context: bytes = b"") -> None:
        super().compact(as_int(index), configuration, as_bytes(context))

"""The files of a log directory: the lock, segment names, and compacted segments that are kept for reuse."""

from contextlib import suppress
from pathlib import Path
from typing import Final, final

from raft.storage.file_system import File, FileSystem

SEGMENT_BYTES: Final = 8 * 1024 * 1024

# Up to this many files of compacted segments are kept for reuse ("spares"). Overwriting a file is up to three times as
# fast as writing a new one, and deleting a file can delay every fsync on the disk.
SPARES_MAX: Final = 8  # for the default segment size; larger segments get fewer spares in the same space

LOG_SUFFIX: Final = ".log"
TEMPORARY_SUFFIX: Final = ".tmp"


def file_name(segment_id: int) -> str:
    return f"{segment_id:016d}{LOG_SUFFIX}"


@final
class LogDirectory:
    """Creates, recycles and removes segment files. Its methods raise OSError."""

    def __init__(self, path: Path, file_system: FileSystem, segment_bytes: int) -> None:
        self.path = path
        self.file_system = file_system
        self._lock_file: File | None = None
        self._spares: list[Path] = []
        self._spares_max = SPARES_MAX * SEGMENT_BYTES // max(segment_bytes, SEGMENT_BYTES)

    def lock(self) -> None:
        """Create the directory if necessary and lock it. Raises InUse."""
        assert self._lock_file is None, "load() must be called only once"
        self.file_system.make_directory(self.path)
        self._lock_file = self.file_system.lock(self.path / "LOCK")

    def unlock(self) -> None:
        if self._lock_file is not None:
            self._lock_file.close()

    def sync(self) -> None:
        self.file_system.sync_directory(self.path)

    def open_temporary(self, path: Path) -> tuple[Path, File]:
        """Open a file for a new segment, and return its temporary name and the file. The caller renames it to `path`.

        A compacted segment's file is reused if there is one.
        """
        while self._spares:
            spare = self._spares.pop(0)
            with suppress(FileNotFoundError):  # an operator may have removed it to free space
                return spare, self.file_system.open(spare)
        temporary = path.with_suffix(TEMPORARY_SUFFIX)
        return temporary, self.file_system.create(temporary)

    def retire(self, paths: list[Path]) -> None:
        """Keep compacted segments as spares, or remove them if there are enough spares.

        A spare may be overwritten only after its new name is durable, or a crash could turn it back into a segment.
        """
        room = self._spares_max - len(self._spares)
        spares = [path.with_suffix(TEMPORARY_SUFFIX) for path in paths[: max(room, 0)]]
        for spare in spares:
            self.file_system.rename(spare.with_suffix(LOG_SUFFIX), spare)
        # Each file is removed at once. Removing it piece by piece costs up to a fifth of the rate of large puts.
        for path in paths[len(spares) :]:
            self.file_system.unlink(path)
        self.sync()
        self._spares.extend(spares)

    def remove_spares(self) -> None:
        while self._spares:
            with suppress(FileNotFoundError):  # an operator may have removed it to free space
                self.remove([self._spares.pop()])

    def remove(self, paths: list[Path]) -> None:
        for path in paths:
            self.file_system.unlink(path)
        if paths:
            self.sync()

    def remove_unused(self, in_use: list[Path]) -> None:
        """Remove spares, unfinished segments, and segments left over from an interrupted compaction or reset."""
        paths = [self.path / name for name in [*self.names(TEMPORARY_SUFFIX), *self.names(LOG_SUFFIX)]]
        kept = set(in_use)
        self.remove([path for path in paths if path not in kept])

    def names(self, suffix: str) -> list[str]:
        """Return the sorted names of the files with this suffix."""
        return [name for name in self.file_system.names(self.path) if name.endswith(suffix)]

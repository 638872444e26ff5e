"""Reads and atomically replaces files that are small enough to be held in memory."""

from pathlib import Path

from raft.errors import StorageError
from raft.storage.file_system import Buffer, FileSystem


def read_file(files: FileSystem, path: Path) -> bytes | None:
    """Return the content of the file, or None if it does not exist."""
    if path.name not in files.names(path.parent):
        return None
    file = files.open(path)
    data = file.pread(file.size(), 0)
    file.close()
    return data


def replace_file(files: FileSystem, path: Path, content: list[Buffer]) -> None:
    """Write the file durably. After a crash it has either its old content or the new one. Raises StorageError."""
    temporary = path.with_name(path.name + ".new")
    try:
        if temporary.name in files.names(path.parent):
            files.unlink(temporary)
        file = files.create(temporary)
        file.pwritev(content, 0)
        file.fdatasync()
        file.close()
        files.rename(temporary, path)
        files.sync_directory(path.parent)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written: {error}") from error

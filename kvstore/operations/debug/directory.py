"""Finds the log and the state in a data directory, and detects whether a member is using them."""

import fcntl
import os
from pathlib import Path
from typing import Final

from kvstore.common.paths import glob, is_dir, is_file

LOG: Final = "log"
CURRENT: Final = "CURRENT"  # the file that names the state's directory; older data directories lack it
STATE: Final = "state"
LOCK: Final = "LOCK"


class NotThere(Exception):
    """The given path has no log or state. The message says which path to give instead."""


def log_directory(path: Path) -> Path:
    """Return the Raft log's directory, given that directory or the data directory. Raises NotThere."""
    for candidate in (path / LOG, path):
        if is_dir(candidate) and any(glob(candidate, "*.log")):
            return candidate
    raise NotThere(f"{path} holds no Raft log; give a member's data directory, or its {LOG}/")


def state_directory(path: Path) -> Path:
    """Return the current state's directory, given that directory or the data directory. Raises NotThere."""
    current = path / CURRENT
    if is_file(current) and not _is_rocksdb(path):  # a RocksDB directory has its own CURRENT file
        folder_name = current.read_text().split()[-1]  # the file has a format and a name, such as "1 state-120"
        return path / folder_name
    for candidate in (path / STATE, path):
        if is_dir(candidate) and _is_rocksdb(candidate):
            return candidate
    raise NotThere(f"{path} holds no state; give a member's data directory, or its {STATE} directory")


def _is_rocksdb(path: Path) -> bool:
    return any(glob(path, "MANIFEST-*"))


def is_in_use(path: Path) -> bool:
    """Return whether a process holds the lock of this directory or of its parent, the data directory."""
    return any(_is_locked(directory / LOCK) for directory in (path, path.parent))


def _is_locked(lock: Path) -> bool:
    try:
        descriptor = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)  # this also releases the lock taken here
    return False

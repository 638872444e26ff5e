"""Refuses to start maintenance work that would use up the disk or the memory.

A member whose disk is full cannot write its log and exits, and a member that runs out of memory is killed. So work that
needs much disk or memory first calls `require_disk` or `require_memory` with its best estimate.
"""

import os
from pathlib import Path
from typing import Final

from kvstore.common.memory_limits import available_bytes
from kvstore.common.paths import exists
from kvstore.errors import Code, KvError

_MIB: Final = 1 << 20
DISK_RESERVE_BYTES: Final = 64 * _MIB  # room for what the member writes while the work runs
MEMORY_RESERVE_BYTES: Final = 64 * _MIB


def free_disk_bytes(path: Path) -> int:
    """Return the free space on the disk that holds `path`, which need not exist yet. Raises OSError."""
    path = path.absolute()
    nearest = next(folder for folder in (path, *path.parents) if exists(folder))
    disk = os.statvfs(nearest)
    return disk.f_bavail * disk.f_frsize


def is_disk_nearly_full(path: Path) -> bool:
    """Whether less than the reserve is free at `path`. A disk that cannot be examined counts as full."""
    try:
        return free_disk_bytes(path) < DISK_RESERVE_BYTES
    except OSError:
        return True


def require_disk(what: str, path: Path, needed: int, *, reserve: int = DISK_RESERVE_BYTES) -> None:
    """Raise KvError (RESOURCE_EXHAUSTED) unless the disk at `path` has `needed` bytes free, plus the reserve.

    what: the action for the error message "not enough disk space to ...", such as "defragment".
    """
    free = free_disk_bytes(path)
    if free < needed + reserve:
        raise _refusal(f"disk space to {what}", needed, reserve, free, f" at {path}", "enlarge the disk")


def require_memory(what: str, needed: int) -> None:
    """Raise KvError (RESOURCE_EXHAUSTED) unless `needed` bytes of memory are available, plus the reserve."""
    free = available_bytes()
    if free < needed + MEMORY_RESERVE_BYTES:
        raise _refusal(f"memory to {what}", needed, MEMORY_RESERVE_BYTES, free, "", "raise the memory limit")


def _refusal(lacking: str, needed: int, reserve: int, free: int, where: str, remedy: str) -> KvError:
    return KvError(
        Code.RESOURCE_EXHAUSTED,
        f"etcdserver: not enough {lacking}: it needs {_mib(needed + reserve)} MiB, including a reserve of "
        f"{_mib(reserve)} MiB, and {free // _MIB} MiB are free{where}; "
        f"free up {_mib(needed + reserve - free)} MiB, or {remedy}",
    )


def _mib(size: int) -> int:
    """Convert bytes to MiB, rounding up so that error messages never understate what is needed."""
    return (size + _MIB - 1) // _MIB

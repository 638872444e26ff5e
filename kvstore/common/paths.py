"""Looks at paths, and raises OSError if that fails.

The methods of `Path` with these names take an unreadable path for an absent one. After a disk error or with the wrong
permissions, a member would then miss its data or a marker, or replace a key.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path) or 0)


def glob(folder: Path, pattern: str) -> list[Path]:
    """Return the folder's entries whose names match. A folder that is absent has none."""
    if not is_dir(folder):
        return []
    return [path for path in folder.iterdir() if path.match(pattern)]


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise

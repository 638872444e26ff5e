"""Finds file descriptors that the code under test has leaked."""

import os
from contextlib import suppress
from pathlib import Path


def open_files(folder: Path) -> list[str]:
    """Return the files in `folder` that this process has open, including deleted ones.

    Counting all descriptors would not do: the sockets that earlier tests left behind may be closed at any time.
    """
    found = []
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(FileNotFoundError):  # it was closed meanwhile
            found.append(os.readlink(link))
    return sorted(path for path in found if Path(path).is_relative_to(folder))

"""Helpers that make files and directory entries durable."""

import os
import sys
from pathlib import Path
from typing import IO


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that the creation, renaming and removal of its files is durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_file(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_behind(file: IO[bytes], data: bytes | memoryview) -> None:
    """Append `data` and have the kernel start writing it to the disk, so that the final fsync is short."""
    start = file.tell()
    file.write(data)
    if sys.platform == "linux" and data:
        # On Linux, this advice starts the write-back of dirty pages without waiting for it.
        os.posix_fadvise(file.fileno(), start, len(data), os.POSIX_FADV_DONTNEED)


def write_synced(path: Path, text: str) -> None:
    """Write a small file and fsync it. Its directory entry is not durable yet."""
    with path.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def replace_durably(path: Path, text: str) -> None:
    """Create or replace a small file atomically and durably."""
    new = path.with_name(path.name + ".new")
    write_synced(new, text)
    new.replace(path)
    sync_directory(path.parent)

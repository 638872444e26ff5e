"""Helpers that make files and directory entries durable."""

import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Make durable what was created, renamed or removed in a directory."""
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

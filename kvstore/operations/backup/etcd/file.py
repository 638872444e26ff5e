"""Verifies a snapshot file and summarises its contents.

A snapshot file is a database followed by its SHA-256. A copy of etcd's own database (DATA/member/snap/db) has no
SHA-256. The file size tells the two apart.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import google_crc32c

from kvstore.operations.backup.etcd import schema
from kvstore.operations.backup.etcd.bbolt.reader import BboltError, BboltReader

HASH_BYTES: Final = 32
SECTOR_BYTES: Final = 512  # the size of a database is a multiple of this
_PIECE_BYTES: Final = 1 << 20

OnProgress = Callable[[int], None]  # called with the number of bytes processed since the last call


class SnapshotFileError(Exception):
    """The file cannot be used. The message says why and what to do, in one line."""


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """What `etcdutl snapshot status` prints."""

    hash: int  # the CRC-32C of all rows of all buckets
    revision: int  # the newest revision in the bucket `key`
    total_keys: int  # rows in all buckets
    total_size: int  # bytes, without the SHA-256


def has_hash(size: int) -> bool:
    return size % SECTOR_BYTES == HASH_BYTES


def database_bytes(path: Path) -> int:
    """The size of the database in the file, without the SHA-256. Raises OSError."""
    size = path.stat().st_size
    return size - HASH_BYTES if has_hash(size) else size


def verify(path: Path, on_progress: OnProgress) -> None:
    """Check the SHA-256. Raises SnapshotFileError if it is missing or wrong, and OSError."""
    size = path.stat().st_size
    if not has_hash(size):
        raise SnapshotFileError(
            f"{path} ends without a SHA-256: it is truncated, or is a copy of etcd's database file; "
            "for such a copy, give --skip-hash-check"
        )

    digest = hashlib.sha256()
    bytes_left = size - HASH_BYTES
    with path.open("rb") as file:
        while bytes_left:
            piece = file.read(min(_PIECE_BYTES, bytes_left))
            if not piece:
                raise SnapshotFileError(f"{path} was truncated while it was being read; copy it again")
            digest.update(piece)
            bytes_left -= len(piece)
            on_progress(len(piece))
        if file.read(HASH_BYTES) != digest.digest():
            raise SnapshotFileError(
                f"{path} is corrupt: its SHA-256 does not match; copy it again, or use another file"
            )


def open_database(path: Path) -> BboltReader:
    """Open the database in a snapshot file. Raises SnapshotFileError or OSError."""
    try:
        return BboltReader(path, database_bytes(path))
    except BboltError as error:
        raise unusable(path, error) from error


def unusable(path: Path, error: BboltError) -> SnapshotFileError:
    return SnapshotFileError(f"{path} cannot be used: {error}; copy it again, or use another file")


def status(path: Path, on_progress: OnProgress) -> SnapshotStatus:
    """Read the whole file and summarise it. Raises SnapshotFileError, OSError."""
    checksum = 0
    revision = 0
    total_rows = 0
    with open_database(path) as reader:
        try:
            for bucket in reader.buckets:
                checksum = google_crc32c.extend(checksum, bucket)
                for rows in reader.rows(bucket):
                    page = b"".join([key + value for key, value in rows])
                    checksum = google_crc32c.extend(checksum, page)
                    total_rows += len(rows)
                    on_progress(len(page))
                    if bucket == schema.KEY:  # its rows are in the order of revisions, so the last one is the newest
                        last_row, _ = rows[-1]
                        revision, _, _ = schema.split_revision(last_row)
        except BboltError as error:
            raise unusable(path, error) from error
        return SnapshotStatus(checksum, revision, total_rows, reader.size_bytes)

"""Deletes the old files of a shipped log, and keeps it from filling its disk. Everything here blocks.

A *timeline* is the shipped log of one cluster: complete *base* backups, and log *parts* with the entries after them.
Bases and parts are ordered by `last`, the index of their last entry.

The oldest bases are deleted first, and then the parts that no remaining base needs. So whatever is left can be
restored, even if the process exits midway or another member prunes at the same time.
"""

import shutil
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.common.paths import exists
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline

# Minimum number of base backups to keep, in case one is corrupt. An erasure or a full disk may leave fewer.
BASES_MIN: Final = 2
DISK_SHARE: Final = 4  # a shipped log may use 1/DISK_SHARE of the disk space that is available to it
RESERVE_BYTES_MAX: Final = 2 << 30
ABANDONED_SECONDS: Final = 600.0  # a temporary file that is unchanged for this long has lost its writer
_BLOCK_BYTES: Final = 4096  # the disk space that even the smallest file takes


def prune_log(timeline: Timeline, since: int, store_bytes: int, unusable: Container[str] = ()) -> Base | None:
    """Delete the files that are not needed to restore to cluster time `since` or later.

    If the disk is too small for that period, more is deleted. The result is then the base at which the shortened log
    begins, and otherwise None. Raises BackupError or OSError.

    store_bytes: the size of the store, as an estimate for its next backup.
    unusable: the names of bases that cannot be restored. Like empty files, they are no substitute for an older base.
    """
    bases = timeline.bases()
    parts = timeline.parts()
    usable = [base for base in bases if base.size > 0 and base.name not in unusable]
    if not usable:
        return None

    oldest_needed = _oldest_needed_base(bases, usable, since)
    oldest_kept = oldest_needed
    folder = timeline.bucket.folder
    if folder is not None:  # a local disk, and not an object store
        _remove_abandoned(folder, ABANDONED_SECONDS)
        log_bytes = _size_kept_from(index=0, bases=bases, parts=parts)
        limit = _log_bytes_max(folder, log_bytes, store_bytes)
        newer_bases = [base for base in usable if base > oldest_needed]
        oldest_kept = _oldest_base_that_fits([oldest_needed, *newer_bases], limit, bases, parts)

    _delete_before(timeline, oldest_kept.last, bases, parts)
    return oldest_kept if oldest_kept > oldest_needed else None


def drop_before(timeline: Timeline, index: int) -> None:
    """Delete the files that precede the base backup at log index `index`. Raises BackupError, OSError."""
    _delete_before(timeline, index, timeline.bases(), timeline.parts())
    if timeline.bucket.folder is not None:
        _remove_abandoned(timeline.bucket.folder, min_age_seconds=0)


def reserve_bytes(folder: Path, store_bytes: int) -> int:
    """Return the bytes to keep free: room for one scheduled backup, plus 10% of the disk (at most 2 GiB)."""
    folder = folder.absolute()
    nearest_existing = next(path for path in (folder, *folder.parents) if exists(path))
    total = shutil.disk_usage(nearest_existing).total
    return store_bytes + min(total // 10, RESERVE_BYTES_MAX)


def _oldest_needed_base(bases: list[Base], usable: list[Base], since: int) -> Base:
    """Return the newest usable base from which `since` can be restored, or the oldest base if there is none.

    With bases from Monday, Wednesday and Friday, restoring Thursday needs Wednesday's base. The result for Saturday is
    Wednesday's base too, because BASES_MIN bases must stay.
    """
    newer_bases_min = BASES_MIN - 1
    candidates = usable[:-newer_bases_min]
    old_enough = [base for base in candidates if base.time <= since]
    return max(old_enough, default=bases[0])


def _oldest_base_that_fits(candidates: list[Base], limit: int, bases: list[Base], parts: list[Part]) -> Base:
    """Return the oldest candidate from which on the log has at most `limit` bytes, or else the newest candidate."""
    for base in candidates[:-1]:
        if _size_kept_from(base.last, bases, parts) <= limit:
            return base
    return candidates[-1]


def _log_bytes_max(folder: Path, log_bytes: int, store_bytes: int) -> int:
    """Return the log's share of the disk. It must also leave room for the reserve and for its next base backup."""
    available = shutil.disk_usage(folder).free + log_bytes
    return min(available // DISK_SHARE, available - reserve_bytes(folder, store_bytes) - store_bytes)


def _delete_before(timeline: Timeline, index: int, bases: list[Base], parts: list[Part]) -> None:
    for base in bases:
        if base.last < index:
            timeline.bucket.delete(base.name)
    for part in parts:
        if part.last <= index:
            timeline.bucket.delete(part.name)


def _size_kept_from(index: int, bases: list[Base], parts: list[Part]) -> int:
    """Return the disk space of the files that `_delete_before` would leave for this index."""
    part_sizes = [max(part.size, _BLOCK_BYTES) for part in parts if part.last > index]
    base_sizes = [base.size for base in bases if base.last >= index]
    return sum(part_sizes) + sum(base_sizes)


def _remove_abandoned(folder: Path, min_age_seconds: float) -> None:
    """Remove the temporary files of members that were killed while they wrote them."""
    for path in folder.rglob(f"*{disk.PART}"):
        with suppress(FileNotFoundError):
            if path.stat().st_mtime <= time.time() - min_age_seconds:
                path.unlink()

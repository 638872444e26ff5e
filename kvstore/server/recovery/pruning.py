"""Deletes old files of a timeline, and keeps a backup folder from filling its disk. Everything here blocks.

Only the oldest base backup is ever deleted, together with the parts that no later one needs. So whatever is left can
be restored, also if the process exits in between or another member prunes at the same time.
"""

import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.backup import disk
from kvstore.server.recovery.timeline import Base, Part, Timeline, last_restorable

BASES_MIN: Final = 2  # so that one corrupt base backup loses nothing; a lack of disk space or an erasure leaves fewer
DISK_SHARE: Final = 4  # a timeline takes at most a quarter of the space that would be free without it
RESERVE_BYTES_MAX: Final = 2 << 30
ABANDONED_SECONDS: Final = 600.0
_BLOCK_BYTES: Final = 4096  # what even the smallest file takes


def reserve_bytes(folder: Path, store_bytes: int) -> int:
    """Return how much must stay free in a folder: room for a scheduled backup, and a tenth of the disk up to 2 GiB."""
    folder = folder.absolute()
    total = shutil.disk_usage(next(one for one in (folder, *folder.parents) if one.exists())).total
    return store_bytes + min(total // 10, RESERVE_BYTES_MAX)


class Pruned(NamedTuple):
    since: int = 0  # the cluster time of the oldest state that can be restored
    restorable: int = 0  # the last entry that the newest base backup and its parts reach
    is_early: bool = False  # whether a lack of disk space has cost files within the retention period


def prune(timeline: Timeline, since: int, store_bytes: int) -> Pruned:
    """Delete what no restore to cluster time `since` or later needs, and more if disk space is short.

    Raises BackupError, OSError.
    """
    bases, parts = timeline.bases(), timeline.parts()
    if not bases:
        return Pruned()
    first = 0
    while len(bases) - first > BASES_MIN and bases[first + 1].time <= since:
        first += 1
    wanted = first
    if (folder := timeline.bucket.folder) is not None:
        _remove_abandoned(folder, ABANDONED_SECONDS)
        room = shutil.disk_usage(folder).free + _size(bases, parts)
        limit = min(room // DISK_SHARE, room - reserve_bytes(folder, store_bytes) - store_bytes)
        while first + 1 < len(bases) and _size(bases[first:], _after(bases[first], parts)) > limit:
            first += 1
    oldest = bases[first]
    _delete_before(timeline, oldest.last, bases, parts)
    return Pruned(oldest.time, last_restorable(bases[-1], parts), first > wanted)


def drop_before(timeline: Timeline, index: int) -> None:
    """Delete what a restore from the base backup of entry `index` does not need. Raises BackupError, OSError."""
    _delete_before(timeline, index, timeline.bases(), timeline.parts())
    if timeline.bucket.folder is not None:
        _remove_abandoned(timeline.bucket.folder, 0)


def _delete_before(timeline: Timeline, index: int, bases: list[Base], parts: list[Part]) -> None:
    for base in bases:
        if base.last < index:
            timeline.bucket.delete(base.name)
    for part in parts:
        if part.last <= index:
            timeline.bucket.delete(part.name)


def _after(base: Base, parts: list[Part]) -> list[Part]:
    return [part for part in parts if part.last > base.last]


def _size(bases: list[Base], parts: list[Part]) -> int:
    return sum([base.size for base in bases]) + sum([max(part.size, _BLOCK_BYTES) for part in parts])


def _remove_abandoned(folder: Path, seconds: float) -> None:
    """Remove the temporary files of members that were killed while they wrote them."""
    for path in folder.glob(f"*/*{disk.PART}"):
        with suppress(FileNotFoundError):
            if path.stat().st_mtime <= time.time() - seconds:
                path.unlink()

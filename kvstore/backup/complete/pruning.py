"""Deletes a cluster's old backups, and keeps a backup folder from filling its disk. Everything here blocks.

A cluster deletes only what it has written itself: the files of its timeline, and the backup files whose headers name
the cluster. Within a timeline, the oldest base backups are deleted first, and then the log parts that no remaining base
backup needs. So whatever is left can be restored, even if the process exits midway or another member prunes at the same
time.
"""

import shutil
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.backup.complete import disk
from kvstore.backup.complete.archive import UNCOPIED, Header, describe, job_files
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.timeline import Base, Part, Timeline, started_at

# Minimum number of base backups to keep, in case one is corrupt. An erasure or a full disk may leave fewer.
BASES_MIN: Final = 2
DISK_SHARE: Final = 4  # a shipped log may use 1/DISK_SHARE of the disk space that is available to it
RESERVE_BYTES_MAX: Final = 2 << 30
ABANDONED_SECONDS: Final = 600.0
_CONCURRENT_NS: Final = 60 * 10**9  # a backup that is at most this much newer may be from a job on another member
_BLOCK_BYTES: Final = 4096  # the disk space that even the smallest file takes


def reserve_bytes(folder: Path, store_bytes: int) -> int:
    """Return the bytes to keep free: room for one scheduled backup, plus 10% of the disk (at most 2 GiB)."""
    folder = folder.absolute()
    total = shutil.disk_usage(next(one for one in (folder, *folder.parents) if one.exists())).total
    return store_bytes + min(total // 10, RESERVE_BYTES_MAX)


def prune_files(
    bucket: Bucket,
    newest: Header,
    keep: int,
    *,
    has_failed: bool = False,
    on_delete: Callable[[str], object] = bool,
    schedules: Mapping[str, int] | None = None,
) -> None:
    """Delete this cluster's backup files, except for those of the last `keep` jobs. Raises BackupError.

    A job that fails to copy its backup to the destination leaves a file with the prefix UNCOPIED. These files are
    counted separately. If `has_failed` is true, no other files are deleted. Files dated after `newest` are kept but not
    counted, since their dates may come from a wrong clock. A final error reports the files that escape `keep`.

    schedules: the `keep` of each backup schedule, by name. That many of a schedule's own backups stay, whatever `keep`
    is. Files of no schedule stay as long as the largest of these numbers keeps them.
    """
    schedules = schedules or {}
    most = max([keep, *schedules.values()])
    kept_of = Counter([] if has_failed else [_schedule_of(newest)])
    # `kept[True]` counts the kept files of failed jobs, and `kept[False]` those of successful jobs.
    later, kept = newest, Counter([has_failed])
    files, skipped = job_files(bucket), list[str]()
    if not newest.timeline and len(files) > keep:
        raise BackupError("below feature level 2, a cluster cannot tell which are its own; see `kvctl feature-level`")
    for name, _ in reversed(files):
        is_uncopied = name.startswith(UNCOPIED)
        if name.removeprefix(UNCOPIED) == newest.file_name or (has_failed and not is_uncopied):
            continue
        header, is_surplus = describe(bucket, name).header, max(kept[is_uncopied], kept[False]) >= most
        if header is None and is_surplus:
            skipped.append(f"{bucket.url(name)} is archived or cannot be read")
        if header is None or not _is_same_cluster(header, newest):
            continue
        if name.removeprefix(UNCOPIED) > newest.file_name:
            if header.time_ns > newest.time_ns + _CONCURRENT_NS:
                skipped.append(f"{bucket.url(name)} is dated in the future")
            continue
        if not is_uncopied and (schedule := _schedule_of(header)) in schedules:
            is_surplus = kept[False] >= keep and kept_of[schedule] >= schedules[schedule] > 0
        is_repeated = bool(header.job) and header.job == later.job and header.attempt < later.attempt
        if is_repeated or is_surplus:
            bucket.delete(name)
            on_delete(name)
        else:
            kept[is_uncopied] += 1
            kept_of[_schedule_of(header)] += not is_uncopied
            later = later if is_uncopied and not has_failed else header
    if skipped:
        raise BackupError(f"`keep` has skipped {len(skipped)} of the files; {skipped[-1]}")


def _schedule_of(header: Header) -> str:
    """Return the name of the schedule that took a backup, or "". A scheduled task has the id NAME@TIME."""
    return header.job.rpartition("@")[0]


def _is_same_cluster(header: Header, own: Header) -> bool:
    """Whether two backups come from the same cluster.

    The cluster id alone does not show that, because members that restart on empty disks get the same id again.
    """
    if not own.timeline or header.timeline:
        return bool(own.timeline) and header.timeline == own.timeline
    # Earlier releases do not write the timeline into the header.
    return header.cluster_id == own.cluster_id and header.time_ns >= started_at(own.timeline)


def prune_log(timeline: Timeline, since: int, store_bytes: int, unusable: Container[str] = ()) -> Base | None:
    """Delete the files that are not needed to restore to cluster time `since` or later.

    If low disk space forces the deletion of further base backups, return the oldest remaining one. Otherwise, return
    None. Raises BackupError or OSError.
    """
    bases, parts = timeline.bases(), timeline.parts()
    usable = [base for base in bases if base.size and base.name not in unusable]
    if not usable:
        return None
    wanted = oldest = max([base for base in usable[: 1 - BASES_MIN] if base.time <= since], default=bases[0])
    if (folder := timeline.bucket.folder) is not None:
        _remove_abandoned(folder, ABANDONED_SECONDS)
        room = shutil.disk_usage(folder).free + _size_from(0, bases, parts)
        limit = min(room // DISK_SHARE, room - reserve_bytes(folder, store_bytes) - store_bytes)
        for base in usable:
            if base > oldest and _size_from(oldest.last, bases, parts) > limit:
                oldest = base
    _delete_before(timeline, oldest.last, bases, parts)
    return oldest if oldest > wanted else None


def drop_before(timeline: Timeline, index: int) -> None:
    """Delete the files that precede the base backup at log index `index`. Raises BackupError, OSError."""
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


def _size_from(index: int, bases: list[Base], parts: list[Part]) -> int:
    kept = [max(part.size, _BLOCK_BYTES) for part in parts if part.last > index]
    return sum(kept) + sum([base.size for base in bases if base.last >= index])


def _remove_abandoned(folder: Path, seconds: float) -> None:
    """Remove the temporary files of members that were killed while they wrote them."""
    for path in folder.rglob(f"*{disk.PART}"):
        with suppress(FileNotFoundError):
            if path.stat().st_mtime <= time.time() - seconds:
                path.unlink()

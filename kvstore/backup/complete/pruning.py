"""Deletes a cluster's old backups, and keeps a backup folder from filling its disk. Everything here blocks.

A cluster deletes only what it has written itself: the files of its timeline, and the backup files whose headers name
the cluster. Within a timeline, the oldest base backups are deleted first, and then the log parts that no remaining base
backup needs. So whatever is left can be restored, even if the process exits midway or another member prunes at the same
time.

There are two kinds of backups. `prune_files` handles the standalone files that backup jobs write. `prune_log` handles a
*timeline*, the shipped log of one cluster: complete *base* backups, and log *parts* with the entries after them. Bases
and parts are ordered by `last`, the index of their last entry.
"""

import shutil
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, final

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
    nearest_existing = next(path for path in (folder, *folder.parents) if path.exists())
    total = shutil.disk_usage(nearest_existing).total
    return store_bytes + min(total // 10, RESERVE_BYTES_MAX)


def prune_files(
    bucket: Bucket,
    newest: Header,
    keep: int,
    *,
    has_failed: bool = False,
    on_delete: Callable[[str], object] = lambda _: None,
    schedules: Mapping[str, int] | None = None,
) -> None:
    """Delete this cluster's backup files, except for those of the last `keep` jobs. Raises BackupError.

    A job that fails to copy its backup to the destination leaves a file with the prefix UNCOPIED. These files are
    counted separately. If `has_failed` is true, no other files are deleted. Files dated after `newest` are kept but not
    counted, since their dates may come from a wrong clock. At the end, an error reports the files that
    stay only because they are unreadable or dated in the future.

    newest: the header of the backup that the current job has just taken.
    has_failed: whether the current job has failed to copy that backup.
    schedules: how many backups each schedule retains, by name. That many of a schedule's own backups stay, even if
    `keep` is lower. For a file without a schedule, the limit is the largest of `keep` and these numbers.
    """
    files = job_files(bucket)
    if not newest.timeline and len(files) > keep:
        raise BackupError("below feature level 2, a cluster cannot tell which are its own; see `kvctl feature-level`")

    retention = _Retention(newest, keep, schedules or {}, has_failed)
    problems: list[str] = []
    for name, _ in reversed(files):
        is_uncopied = name.startswith(UNCOPIED)
        plain_name = name.removeprefix(UNCOPIED)
        is_protected = has_failed and not is_uncopied
        if is_protected or plain_name == newest.file_name:
            continue

        header = describe(bucket, name).header
        if header is None:
            if retention.keeps_enough_for_every_schedule(is_uncopied):
                problems.append(f"{bucket.url(name)} is archived or cannot be read")
            continue
        if not _is_same_cluster(header, newest):
            continue
        if plain_name > newest.file_name:  # names sort by time
            if header.time_ns > newest.time_ns + _CONCURRENT_NS:
                problems.append(f"{bucket.url(name)} is dated in the future")
            continue

        if retention.keeps_later_attempt_of(header) or retention.keeps_enough_newer_than(header, is_uncopied):
            bucket.delete(name)
            on_delete(name)
        else:
            retention.count_kept(header, is_uncopied)

    if problems:
        raise BackupError(f"`keep` has skipped {len(problems)} of the files; {problems[-1]}")


@final
class _Retention:
    """Counts the backup files that are kept, newest first, and decides whether the next older one is needed.

    For example, the schedule "hourly" keeps 3 backups, "daily" keeps 7, and an hourly job prunes with `keep` = 3. An
    hourly file is deleted once 3 newer hourly files are kept, and a daily file once 7 newer daily files are kept.
    A file that belongs to no schedule is deleted once any 7 newer files of successful jobs are kept.
    """

    def __init__(self, newest: Header, keep: int, schedules: Mapping[str, int], has_failed: bool) -> None:
        self._keep = keep
        self._keep_by_schedule = schedules
        self._largest_keep = max([keep, *schedules.values()])
        self._has_failed = has_failed
        self._successful_count = 0
        self._successful_by_schedule: Counter[str] = Counter()
        self._uncopied_count = 0
        self._last_kept = newest
        self.count_kept(newest, is_uncopied=has_failed)

    def count_kept(self, header: Header, is_uncopied: bool) -> None:
        if is_uncopied:
            self._uncopied_count += 1
        else:
            self._successful_count += 1
            self._successful_by_schedule[_schedule_of(header)] += 1

        # An uncopied file must not supersede a successful one. After a failure, only uncopied files are examined.
        if self._has_failed or not is_uncopied:
            self._last_kept = header

    def keeps_enough_for_every_schedule(self, is_uncopied: bool) -> bool:
        """Whether so many files are kept that even the schedule with the largest `keep` needs no older file."""
        if is_uncopied and self._uncopied_count >= self._largest_keep:
            return True
        return self._successful_count >= self._largest_keep

    def keeps_enough_newer_than(self, header: Header, is_uncopied: bool) -> bool:
        """Whether enough newer files are kept."""
        schedule = _schedule_of(header)
        if is_uncopied or schedule not in self._keep_by_schedule:
            return self.keeps_enough_for_every_schedule(is_uncopied)

        schedule_keep = self._keep_by_schedule[schedule]
        if schedule_keep <= 0:  # this schedule keeps all its backups
            return False
        return self._successful_count >= self._keep and self._successful_by_schedule[schedule] >= schedule_keep

    def keeps_later_attempt_of(self, header: Header) -> bool:
        """Whether the file of a later attempt of the same job is kept."""
        if not header.job:
            return False
        return header.job == self._last_kept.job and header.attempt < self._last_kept.attempt


def _schedule_of(header: Header) -> str:
    """Return the name of the schedule that took a backup, or "". A scheduled task has the id NAME@TIME."""
    schedule, _, _ = header.job.rpartition("@")
    return schedule


def _is_same_cluster(header: Header, own: Header) -> bool:
    """Whether two backups come from the same cluster.

    The cluster id alone does not show that, because members that restart on empty disks get the same id again.
    """
    if not own.timeline:
        return False
    if header.timeline:
        return header.timeline == own.timeline
    # Earlier releases do not write the timeline into the header.
    return header.cluster_id == own.cluster_id and header.time_ns >= started_at(own.timeline)


def prune_log(timeline: Timeline, since: int, store_bytes: int, unusable: Container[str] = ()) -> Base | None:
    """Delete the files that are not needed to restore to cluster time `since` or later.

    If low disk space forces the deletion of further base backups, return the oldest remaining one. Otherwise, return
    None. Raises BackupError or OSError.
    """
    bases = timeline.bases()
    parts = timeline.parts()
    usable = [base for base in bases if base.size and base.name not in unusable]
    if not usable:
        return None

    oldest_needed = _oldest_needed_base(bases, usable, since)
    oldest_kept = oldest_needed
    folder = timeline.bucket.folder
    if folder is not None:  # a local disk, and not an object store
        _remove_abandoned(folder, ABANDONED_SECONDS)
        limit = _log_bytes_max(folder, _size_kept_from(index=0, bases=bases, parts=parts), store_bytes)
        # Give up the oldest bases until the log fits. The newest usable base always stays.
        for base in usable:
            if base > oldest_kept and _size_kept_from(oldest_kept.last, bases, parts) > limit:
                oldest_kept = base

    _delete_before(timeline, oldest_kept.last, bases, parts)
    return oldest_kept if oldest_kept > oldest_needed else None


def _oldest_needed_base(bases: list[Base], usable: list[Base], since: int) -> Base:
    """Return the newest usable base from which `since` can be restored, or the oldest base if there is none.

    With bases from Monday, Wednesday and Friday, restoring Thursday needs Wednesday's base. The result for Saturday is
    Wednesday's base too, because BASES_MIN bases must stay.
    """
    newer_bases_min = BASES_MIN - 1
    candidates = usable[:-newer_bases_min]
    old_enough = [base for base in candidates if base.time <= since]
    return max(old_enough, default=bases[0])


def _log_bytes_max(folder: Path, log_bytes: int, store_bytes: int) -> int:
    """Return the log's share of the disk. It must also leave room for the reserve and for its next base backup."""
    available = shutil.disk_usage(folder).free + log_bytes
    return min(available // DISK_SHARE, available - reserve_bytes(folder, store_bytes) - store_bytes)


def drop_before(timeline: Timeline, index: int) -> None:
    """Delete the files that precede the base backup at log index `index`. Raises BackupError, OSError."""
    _delete_before(timeline, index, timeline.bases(), timeline.parts())
    if timeline.bucket.folder is not None:
        _remove_abandoned(timeline.bucket.folder, min_age_seconds=0)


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

"""Deletes the old files of a cluster's backup jobs. Files of other clusters stay. Everything here blocks.

For example, the schedule "hourly" keeps 3 backups, "daily" keeps 7, and an hourly job prunes with `keep` = 3:

    an hourly file              is deleted once 3 newer hourly files are kept
    a daily file                is deleted once 7 newer daily files are kept
    a file without a schedule   is deleted once any 7 newer files are kept, since 7 is the largest limit
    a job's earlier attempt     is deleted if the next newer file that is kept is a later attempt of that job

A schedule's limit takes effect only once `keep` files are kept in total.

A job that fails to copy its backup to the destination leaves an *uncopied* file, whose name begins with UNCOPIED.
Uncopied files can displace each other, but never the file of a successful job.

So a --backup-dir may hold twice `keep` files. A paused schedule keeps its files too, and a schedule's `keep` of 0 does
not count as the largest limit. If old files cannot be deleted, because they are unreadable, archived or dated in the
future, the job succeeds with a warning.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, final

from kvstore.operations.backup.complete.archive import UNCOPIED, Header, describe, job_files
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.timeline import started_at

_CONCURRENT_NS: Final = 60 * 10**9  # a backup that is at most this much newer may be from a job on another member


class _Backup(NamedTuple):
    header: Header
    is_uncopied: bool


def prune_files(
    bucket: Bucket,
    newest: Header,
    keep: int,
    *,
    has_failed: bool = False,
    on_delete: Callable[[str], object] = lambda _: None,
    schedules: Mapping[str, int] | None = None,
) -> None:
    """Delete this cluster's backup files that are obsolete by the rules above.

    Afterwards, raise BackupError if some files stay only because they are unreadable or dated in the future.

    newest: the header of the backup that the current job has just taken.
    has_failed: whether the current job has failed to copy that backup, which is then uncopied.
    schedules: how many backups each schedule retains, by name.
    """
    files = job_files(bucket)
    if not newest.timeline and len(files) > keep:
        raise BackupError("below feature level 2, a cluster cannot tell which are its own; see `kvctl feature-level`")

    current = _Backup(newest, is_uncopied=has_failed)
    retention = _Retention(current, keep, schedules or {})
    problems: list[str] = []
    for name in _candidates([file.name for file in files], current):
        is_uncopied = name.startswith(UNCOPIED)
        header = describe(bucket, name).header
        if header is None:
            # Within the limit, the file would stay even if it were readable, so that is no problem.
            if retention.has_reached_largest_limit(is_uncopied):
                problems.append(f"{bucket.url(name)} is archived or cannot be read")
            continue
        if not _is_same_cluster(header, newest):
            continue

        backup = _Backup(header, is_uncopied)
        is_after_current = name.removeprefix(UNCOPIED) > newest.file_name  # names sort by time
        if is_after_current:  # the file stays but is not counted, since its date may come from a wrong clock
            if _is_dated_in_future(header, newest):
                problems.append(f"{bucket.url(name)} is dated in the future")
        elif retention.is_obsolete(backup):
            bucket.delete(name)
            on_delete(name)
        else:
            retention.record_kept(backup)

    if problems:
        raise BackupError(f"`keep` has skipped {len(problems)} of the files; {problems[-1]}")


def _candidates(names: list[str], current: _Backup) -> list[str]:
    """Return the files that the current job may delete, the newest first."""
    others = [name for name in reversed(names) if name.removeprefix(UNCOPIED) != current.header.file_name]
    if current.is_uncopied:
        return [name for name in others if name.startswith(UNCOPIED)]
    return others


@final
class _Retention:
    """Counts the backups that are kept, newest first, and decides whether the next older one is obsolete."""

    def __init__(self, current: _Backup, keep: int, schedules: Mapping[str, int]) -> None:
        self._keep = keep
        self._keep_by_schedule = schedules
        self._largest_keep = max([keep, *schedules.values()])

        self._successful_by_schedule: Counter[str] = Counter()
        self._uncopied_count = 0
        self._last_kept = current  # the backup whose earlier attempts are obsolete
        self.record_kept(current)

    def record_kept(self, backup: _Backup) -> None:
        if backup.is_uncopied:
            self._uncopied_count += 1
        else:
            self._successful_by_schedule[_schedule_of(backup.header)] += 1

        # An uncopied file does not take over from a successful one, since it must not displace successful attempts.
        is_successful = not backup.is_uncopied
        if is_successful or self._last_kept.is_uncopied:
            self._last_kept = backup

    def is_obsolete(self, backup: _Backup) -> bool:
        if _is_earlier_attempt(backup.header, self._last_kept.header):
            return True
        schedule = _schedule_of(backup.header)
        if backup.is_uncopied or schedule not in self._keep_by_schedule:
            return self.has_reached_largest_limit(backup.is_uncopied)
        return self._has_reached_limit_of(schedule)

    def has_reached_largest_limit(self, is_uncopied: bool) -> bool:
        """Whether enough files are kept to displace an older one. Successful files displace both kinds."""
        if self._successful_by_schedule.total() >= self._largest_keep:
            return True
        return is_uncopied and self._uncopied_count >= self._largest_keep

    def _has_reached_limit_of(self, schedule: str) -> bool:
        limit = self._keep_by_schedule[schedule]
        if limit <= 0:  # this schedule keeps all its backups
            return False
        has_enough_in_total = self._successful_by_schedule.total() >= self._keep
        return has_enough_in_total and self._successful_by_schedule[schedule] >= limit


def _is_dated_in_future(header: Header, current: Header) -> bool:
    return header.time_ns > current.time_ns + _CONCURRENT_NS


def _is_earlier_attempt(header: Header, later: Header) -> bool:
    is_same_job = bool(header.job) and header.job == later.job
    return is_same_job and header.attempt < later.attempt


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

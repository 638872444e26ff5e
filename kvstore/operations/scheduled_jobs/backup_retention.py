"""Deletes old backups after a backup job, and reports what it has deleted.

A job keeps as many backups as its argument `keep` says, and also those that any backup schedule retains. So an hourly
job with keep=24 does not delete the backups of a weekly schedule with keep=4.
"""

import asyncio
import json
from functools import partial
from typing import Final, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.operations.backup.complete.archive import Header
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.pruning import prune_files
from kvstore.operations.scheduled_jobs import BACKUPS_KEPT
from kvstore.queues.state.tasks.tables.schedules import given_name, list_schedules
from kvstore.store.state.mvcc.store import MvccStore

log = structlog.get_logger(__name__)

_KEEP_ALL: Final = 0  # the value of `keep` with which no backup is deleted


@final
class Retention:
    """The retention policy of one job. `deletions` and `warnings` collect the texts for the job's result."""

    def __init__(self, keep: int, keep_by_schedule: dict[str, int]) -> None:
        self._keep = keep
        self._keep_by_schedule = keep_by_schedule
        self.deletions: list[str] = []
        self.warnings: list[str] = []

    async def prune(self, bucket: Bucket, newest: Header, *, has_upload_failed: bool = False) -> None:
        """Delete old backups. A failure is only a warning, since retrying the job would add yet another backup."""
        if self._keep == _KEEP_ALL:
            return

        deleted: list[str] = []
        prune = partial(
            prune_files,
            bucket,
            newest,
            self._keep,
            has_failed=has_upload_failed,
            on_delete=deleted.append,
            schedules=self._keep_by_schedule,
        )
        try:
            await in_daemon_thread(prune)
        except BackupError as error:
            log.warning("could not delete old backups", reason=str(error))
            self.warnings.append(f"could not delete old backups: {error}")
        if deleted:
            self.deletions.append(_describe_deletion(bucket, deleted))


def _describe_deletion(bucket: Bucket, names: list[str]) -> str:
    newest = names[0]
    oldest = names[-1]
    span = oldest if oldest == newest else f"{oldest} to {newest}"
    return f"{len(names)} in {bucket.location} ({span})"


async def read_keep_by_schedule(store: MvccStore) -> dict[str, int]:
    """Return how many backups each backup schedule retains, by schedule name. Paused schedules are included."""
    keep_by_name = dict[str, int]()
    after = ""
    while page := list_schedules(store, after, count=100):
        for schedule in page:
            if (schedule.task.queue, schedule.task.name) == (BACKUP_QUEUE, "backup"):
                keep_by_name[given_name(schedule.name)] = _keep_argument(schedule.task.payload)
        after = page[-1].name
        await asyncio.sleep(0)
    return keep_by_name


def _keep_argument(payload: bytes) -> int:
    """Return the argument `keep` of a backup task, whose payload is [args, kwargs] in JSON."""
    try:
        args, kwargs = json.loads(payload or b"[[], {}]")
        if args:
            return int(args[0])
        return int(kwargs.get("keep", BACKUPS_KEPT))
    except ValueError, TypeError, AttributeError, LookupError, OverflowError:
        return _KEEP_ALL  # an edit has made the arguments invalid, so the schedule's earlier backups all stay

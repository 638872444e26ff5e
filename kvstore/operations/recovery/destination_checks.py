"""Background checks that tell the operator early of a problem with the backup destination.

- A network share may be unmounted. A folder's *identity*, a marker file in it, tells it from an empty mount point.
- The credentials may not permit deletions. That would otherwise show only days later, at the first pruning.
- The destination may hold backups of several clusters. An unattended restore could not choose between them.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Final, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import read_catalog
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.drivers import Forbidden
from kvstore.operations.backup.complete.identity import Identity
from kvstore.operations.backup.complete.timeline import FOLDER
from kvstore.operations.recovery.destinations import Destinations
from kvstore.operations.recovery.progress import ShippingProgress
from kvstore.operations.recovery.retries import Retrier
from kvstore.store.background import Background
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)

FOLDER_CHECK_SECONDS: Final = 5.0  # the time between two checks of a folder's identity
CHOICE_SECONDS: Final = 3600.0  # the time between two checks of what an unattended restore would choose
CHOICE_RETRY_SECONDS_MAX: Final = 60.0
POLL_SECONDS: Final = 2.0


@final
class DestinationChecks:
    """Starts the checks in `tasks`. Create it before the member applies its first entry."""

    def __init__(self, replica: Replica, progress: ShippingProgress, retrier: Retrier, tasks: Background) -> None:
        self._replica = replica
        self._progress = progress
        self._retrier = retrier
        self._tasks = tasks
        self._started_empty = not replica.store.applied_index

    async def start_folder_checks(self, destinations: Destinations) -> None:
        """Watch the destinations that are folders. Only those have an identity, by which they are recognised."""
        # With both settings, `main` is --backup-url and `first_copy` is --backup-dir. Otherwise they are one object.
        main, first_copy = destinations
        if main.identity is not None:
            if self._joins_shared_log():
                # Record that the folder is in use, so that an empty folder is never accepted in its place.
                await self._retrier.retry(partial(in_daemon_thread, main.identity.note_in_use))
            self._tasks.start(_watch_folder(main.identity))
        if first_copy is not main and first_copy.identity is not None:
            self._tasks.start(_watch_folder(first_copy.identity))

    def _joins_shared_log(self) -> bool:
        """Whether this member is new in a cluster that already ships to the destination."""
        config = self._replica.config
        ships_to_url = config.backup_url and config.backup_log_retention
        if not ships_to_url:
            return False
        return self._started_empty and bool(self._replica.cluster.timeline())

    def start_shipping_checks(self, root: Bucket) -> None:
        self._tasks.start(self._check_delete_permission(root))
        if self._replica.config.backup_on_bootstrap == "restore":
            check = partial(self._check_restore_choice, root)
            self._tasks.start(
                self._retrier.repeat(check, interval=CHOICE_SECONDS, retry_delay_max=CHOICE_RETRY_SECONDS_MAX)
            )

    async def _check_delete_permission(self, root: Bucket) -> None:
        with suppress(BackupError):  # shipping reports all other errors
            # No such file exists. The request only shows whether a deletion would be forbidden.
            await delete_if_permitted(in_daemon_thread(lambda: root.delete(f"{FOLDER}/permission-check")))

    async def _check_restore_choice(self, root: Bucket) -> None:
        """Warn in advance if --backup-on-bootstrap=restore would be unable to decide which backups to restore.

        That happens, for example, after a restore from a backup file, or when a staging cluster ships here too.
        """
        # Wait until this cluster's own backups are among the choices. The time is 0 until then.
        while not self._progress.restorable_time:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        with suppress(BackupError):  # shipping reports the destination's errors
            why_ambiguous = await in_daemon_thread(lambda: read_catalog(root.location).choice_needed())
            if why_ambiguous:
                log.warning(
                    "--backup-on-bootstrap=restore would fail",
                    reason=why_ambiguous,
                    what_to_do="move the timelines and backups of other clusters away; see `kvctl backup timelines`",
                )


async def _watch_folder(identity: Identity) -> None:
    """Check a folder's identity regularly, and log each new problem.

    This records the identity before the first backup job runs, and keeps `identity.problem` up to date.
    """
    logged = ""
    while True:
        await in_daemon_thread(identity.refresh)
        if identity.problem and identity.problem != logged:
            log.warning("a backup folder needs attention", reason=identity.problem)
        logged = identity.problem
        await asyncio.sleep(FOLDER_CHECK_SECONDS)


async def delete_if_permitted(deleting: Awaitable[None]) -> None:
    """Await a deletion, which may be forbidden, because write-only credentials are supported."""
    try:
        await deleting
    except Forbidden as error:
        log.info("old backups cannot be pruned; a lifecycle rule can do that instead", reason=str(error))

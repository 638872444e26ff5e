"""The loops that a member runs while it ships its log. They decide when the `TimelineWriter` does what.

    ship        uploads the new log entries
    heartbeat   records the cluster's latest time and log index, which shows whether the shipped log is complete
    verify      checks that the shipped files exist and can be read
    renew       takes a new base backup of the whole state
    prune       deletes the files that are no longer needed

Each loop is a task of its own, so that a request that hangs holds up only one of them.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final, final

from kvstore.operations.backup.complete.drivers import BucketError, Forbidden, Transient
from kvstore.operations.backup.complete.timeline import ALIVE as HEARTBEAT_FILE
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.destination_checks import delete_if_permitted
from kvstore.operations.recovery.retries import Retrier
from kvstore.operations.recovery.writer import TimelineWriter
from kvstore.store.background import Background
from kvstore.store.replica import Replica

SHIP_SECONDS: Final = 2.0
# The time between two heartbeats. It is below log_end.LOSS_SECONDS, so that the log of a running cluster can be
# restored to the current time.
HEARTBEAT_SECONDS: Final = 8.0
CHECK_SECONDS: Final = 0.25  # how often to check whether a base backup or pruning is due
PRUNE_SECONDS: Final = 3600.0
READ_BACK_SECONDS: Final = 3600.0  # the time between two checks that the shipped files can be read
RENEW_RETRY_SECONDS_MAX: Final = 60.0  # maximum delay before retrying a base backup; each try flushes the store


@final
class WriterLoops:
    """One object serves all successive writers of a member, so that an election does not postpone the pruning."""

    def __init__(self, replica: Replica, retrier: Retrier) -> None:
        self._replica = replica
        self._retrier = retrier
        self._prune_at = replica.now() + PRUNE_SECONDS
        self.heartbeat_problem = ""  # why the destination refuses heartbeats, if it does

    async def run(self, writer: TimelineWriter, coverage: Coverage, tasks: Background) -> None:
        """Ship until cancelled. The other loops are started in `tasks`, which the caller must stop."""
        write_heartbeat = partial(self._write_heartbeat, writer)
        renew = partial(self._renew_base_if_due, writer)
        prune = partial(self._prune_if_due, writer)

        repeat = self._retrier.repeat
        tasks.start(repeat(write_heartbeat, interval=HEARTBEAT_SECONDS))
        tasks.start(self._keep_verifying(writer, coverage))
        tasks.start(repeat(renew, interval=CHECK_SECONDS, retry_delay_max=RENEW_RETRY_SECONDS_MAX))
        tasks.start(repeat(prune, interval=CHECK_SECONDS))
        await repeat(writer.ship, interval=SHIP_SECONDS)

    def prune_soon(self) -> None:
        self._prune_at = self._replica.now()

    async def _write_heartbeat(self, writer: TimelineWriter) -> None:
        """Store a heartbeat. If the destination refuses it, record the problem, because the lag would not show it."""
        try:
            await writer.write_heartbeat()
        except BucketError as error:
            if not isinstance(error, Transient):
                self.heartbeat_problem = (
                    f"cannot overwrite `{HEARTBEAT_FILE}`, so a restore may prefer a copy of this cluster: {error}"
                )
            raise
        self.heartbeat_problem = ""

    async def _keep_verifying(self, writer: TimelineWriter, coverage: Coverage) -> None:
        """Regularly check that the shipped files still exist, and more rarely that they can be read."""

        async def read_back() -> None:
            with suppress(Forbidden):  # `writer.resume` has already logged the missing permission
                await writer.read_back()

        read_at = self._replica.now() + READ_BACK_SECONDS
        while True:
            await asyncio.sleep(coverage.listing_seconds)
            await self._retrier.retry(writer.verify_listing)
            if self._replica.now() >= read_at and await self._retrier.attempt(read_back):
                read_at = self._replica.now() + READ_BACK_SECONDS

    async def _renew_base_if_due(self, writer: TimelineWriter) -> None:
        """Take a new base backup if one is due, and then have the older files pruned."""
        if writer.needs_base:
            await writer.renew_base()
            self.prune_soon()

    async def _prune_if_due(self, writer: TimelineWriter) -> None:
        """Prune the shipped log when due. A failure waits for the next regular run, since deleting may be forbidden."""
        if self._replica.now() >= self._prune_at:
            self._prune_at = self._replica.now() + PRUNE_SECONDS
            await delete_if_permitted(writer.prune())

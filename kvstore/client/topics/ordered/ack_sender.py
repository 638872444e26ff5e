"""Commits an ordered subscriber's acknowledgements in the background.

An offset covers all earlier ones. If 6, 7 and 8 are acknowledged while 5 is being committed, only 8 is committed next.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import final

from kvstore.client.calls.retry_rules import is_temporary
from kvstore.client.errors import ClientError
from kvstore.client.topics.ordered.committer import RETRY_SECONDS
from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.common.queues.offsets import Offset


@final
class AckSender:
    """Sends one commit at a time, and retries it after a temporary error."""

    def __init__(self, commit: Callable[[Offset], Awaitable[bool]], on_error: Callable[[Exception], None]) -> None:
        """on_error: receives an error that a retry would not cure."""
        self.newest_offset = NO_OFFSET  # the newest acknowledged offset, which may not be committed yet
        self._commit = commit
        self._on_error = on_error
        self._unsent_offset: Offset | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False

    def add(self, offset: Offset) -> None:
        """Acknowledge all changes up to `offset`, without waiting for the commit."""
        if offset > self.newest_offset:
            self._unsent_offset = offset
            self.newest_offset = offset
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._send_acks())

    async def flush(self) -> None:
        """Wait until the acknowledgements so far are committed, or have failed."""
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    def stop(self) -> None:
        """Begin no further commit."""
        self._is_stopped = True

    def cancel(self) -> None:
        """Abandon the commit that is in flight."""
        if self._task is not None:
            self._task.cancel()

    async def _send_acks(self) -> None:
        while self._unsent_offset is not None and not self._is_stopped:
            offset = self._unsent_offset
            self._unsent_offset = None
            try:
                await self._commit(offset)
            except ClientError as error:
                if not is_temporary(error):
                    self._on_error(error)
                    return
                if self._unsent_offset is None:  # a newer acknowledgement would cover this one
                    self._unsent_offset = offset
                await asyncio.sleep(RETRY_SECONDS)

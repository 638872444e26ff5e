"""Reads past changes. If the stream breaks, the read resumes on another member."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import final

from kvstore.client.calls import BREAKS_MAX, Calls
from kvstore.client.errors import Unavailable
from kvstore.client.history.missing import warn_of_beginning, warn_of_missing
from kvstore.client.types import Change
from kvstore.pb import history_pb2 as pb


async def read_changes(
    calls: Calls, request: pb.ReadHistoryRequest, limit: int, timeout: float
) -> AsyncIterator[Change]:
    """Yield the items of `Client.history`."""
    cursor = _Cursor()
    breaks = 0  # how many consecutive streams have broken without delivering a new change
    while True:
        cursor.resume(request, limit)
        stream = await calls.open(lambda e: e.history.Read, request, timeout)
        delivered_before = cursor.delivered
        try:
            async with aclosing(stream.messages(timeout)) as messages:
                async for message in messages:
                    warn_of_missing(message.warning)
                    if message.begins_at:
                        warn_of_beginning(message.begins_at)
                    for change in map(Change.of, message.changes):
                        if cursor.advance(change):
                            yield change
            return
        except Unavailable:
            if limit and cursor.delivered == limit:
                return
            has_progressed = cursor.delivered > delivered_before
            breaks = 0 if has_progressed else breaks + 1
            if breaks >= BREAKS_MAX:
                raise


@final
class _Cursor:
    """The position of a read. A new stream starts at the beginning of a revision, so it repeats some changes."""

    def __init__(self) -> None:
        self.delivered = 0
        self._revision = 0  # the revision of the last delivered change
        self._delivered_of_revision = 0
        self._repeats_left = 0  # how many of this stream's next changes an earlier stream has already delivered

    def resume(self, request: pb.ReadHistoryRequest, limit: int) -> None:
        """Adjust the request for the next stream."""
        self._repeats_left = self._delivered_of_revision
        if limit:
            request.limit = limit - self.delivered + self._repeats_left

        if not self._revision:
            return
        if request.backwards:
            request.to_revision = self._revision
        else:
            request.from_revision = self._revision

    def advance(self, change: Change) -> bool:
        """Count a change of the stream, and return whether it is new."""
        if self._repeats_left:
            self._repeats_left -= 1
            return False

        if change.revision != self._revision:
            self._revision = change.revision
            self._delivered_of_revision = 0
        self._delivered_of_revision += 1
        self.delivered += 1
        return True

"""Follows the history: past changes, and then new ones. A failover causes neither gaps nor duplicates."""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, final

from kvstore.client.calls import Calls, Stream
from kvstore.client.calls.endpoints import wait_for_quota
from kvstore.client.calls.silence import LATE_SECONDS, SILENT_SECONDS
from kvstore.client.errors import DeadlineExceeded, QuotaExceeded, RevisionError, Unavailable
from kvstore.client.logs import warn
from kvstore.client.types import Change
from kvstore.pb import history_pb2 as pb

_NEVER: Final = -math.inf


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """Marks that `follow` has caught up: it has delivered all changes up to this revision."""

    revision: int


async def follow_lists(
    calls: Calls, request: pb.FollowRequest, timeout: float, seen: int = 0, report: Callable[[str], object] = warn
) -> AsyncGenerator[list[Change | CaughtUp], None]:
    """Yield the items of `Client.follow`, in one list per response message.

    seen: a revision that the cluster is known to have reached.
    report: called with the warning of each message.
    """
    now = asyncio.get_running_loop().time
    progress = _Progress(request, seen)
    responded_at = _NEVER
    # Multiplies the time for which a stream may be silent. It doubles with each timeout, because a large message may
    # need longer on a slow link.
    limit_factor = 1
    while True:
        stream = await _open_follow(calls, request, timeout, responded_at)
        opened_at = now()
        silence_limit = timeout
        if calls.may_have_alternative:  # leaving a silent member early helps only if there is another
            silence_limit = limit_factor * SILENT_SECONDS  # a healthy member responds each second

        try:
            with stream.leaving_hung_member(limit_factor * LATE_SECONDS):
                async with aclosing(stream.messages(min(silence_limit, timeout))) as messages:
                    async for message in messages:
                        responded_at = now()
                        if responded_at > opened_at + silence_limit:
                            limit_factor = 1  # this stream has outlasted the limit, so the link is fast enough
                        progress.note_cluster_revision(message.header.revision)
                        report(message.warning)
                        for items in progress.take_new_items(message):
                            yield items
        except DeadlineExceeded:
            limit_factor *= 2
        except Unavailable:
            if calls.is_closed:
                raise


async def _open_follow(calls: Calls, request: pb.FollowRequest, timeout: float, responded_at: float) -> Stream:
    """Open a stream, and retry until `timeout` seconds after `responded_at`, the time of the last response.

    If there has been no response yet, errors are raised without a retry.
    """
    now = asyncio.get_running_loop().time
    while True:
        try:
            return await calls.open(lambda e: e.history.Follow, request, timeout, is_prompt=True)
        except QuotaExceeded as error:
            if responded_at == _NEVER:
                raise
            await wait_for_quota(error)  # the broken stream may still count towards the quota
            responded_at = now()
        except Unavailable:
            if calls.is_closed or now() >= responded_at + timeout:
                raise


@final
class _Progress:
    """Remembers what has been delivered, and keeps the request at the point where a new stream must resume."""

    def __init__(self, request: pb.FollowRequest, cluster_revision: int) -> None:
        self._request = request
        self._cluster_revision = cluster_revision
        self._offset = (0, 0)  # the last delivered change: its revision, and its position (`sub`) in that revision
        self._is_caught_up = False

    def note_cluster_revision(self, revision: int) -> None:
        """Remember the revision in a response's header, which is 0 if it has none. Raises if it has decreased."""
        if 0 < revision < self._cluster_revision:
            raise RevisionError(f"the cluster has gone back from revision {self._cluster_revision}, as after a restore")
        self._cluster_revision = max(self._cluster_revision, revision)

    def take_new_items(self, message: pb.FollowResponse) -> Iterator[list[Change | CaughtUp]]:
        """Yield what has not been delivered yet, and move the request's start past this message."""
        changes = map(Change.of, message.changes)
        new_changes = [change for change in changes if (change.revision, change.sub) > self._offset]
        if new_changes:
            last = new_changes[-1]
            self._offset = (last.revision, last.sub)
            yield list(new_changes)

        if message.revision:  # all changes up to this revision have been sent
            self._request.from_revision = message.revision + 1
            self._request.from_time = 0
        if message.caught_up and not self._is_caught_up:
            self._is_caught_up = True
            yield [CaughtUp(message.revision)]

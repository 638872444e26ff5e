"""Follows the history: past changes, and then new ones. A failover causes neither gaps nor duplicates."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import final

from kvstore.client.calls import Calls, Stream
from kvstore.client.calls.endpoints import wait_for_quota
from kvstore.client.calls.failover.silence import SILENT_SECONDS
from kvstore.client.errors import DeadlineExceeded, QuotaExceeded, RevisionError, Unavailable
from kvstore.client.history.missing import Report
from kvstore.client.types import Change
from kvstore.pb import history_pb2 as pb


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """Marks that `follow` has caught up: it has delivered all changes up to this revision."""

    revision: int


async def follow_lists(
    calls: Calls, request: pb.FollowRequest, timeout: float, report: Report, seen: int = 0
) -> AsyncGenerator[list[Change | CaughtUp]]:
    """Yield the items of `Client.follow`, in one list per response message.

    seen: a revision that the cluster is known to have reached.
    """
    progress = _Progress(cluster_revision=seen)
    follower = _Follower(calls, request, timeout)
    async with aclosing(follower.messages()) as messages:
        async for message in messages:
            progress.note_cluster_revision(message.header.revision)
            report(message.warning)

            if changes := progress.take_new_changes(message):
                yield list(changes)
            if message.revision:  # all changes up to this revision have been sent
                follower.resume_after(message.revision)
            if message.caught_up and not progress.is_caught_up:
                progress.is_caught_up = True
                yield [CaughtUp(message.revision)]


@final
class _Follower:
    """Reads the responses to a request, and opens a new stream whenever one breaks or falls silent.

    A healthy member responds each second. After SILENT_SECONDS, the client leaves it if there may be another member.
    """

    def __init__(self, calls: Calls, request: pb.FollowRequest, timeout: float) -> None:
        self._calls = calls
        self._request = request
        self._timeout = timeout
        self._retry_until: float | None = None  # None before the first response, when a failure to open is final
        # Multiplies SILENT_SECONDS, because a large message may need longer on a slow link. It doubles with each
        # timeout, and returns to 1 once a stream keeps working.
        self._limit_factor = 1

    def resume_after(self, revision: int) -> None:
        """Make the next stream start after this revision."""
        self._request.from_revision = revision + 1
        self._request.from_time = 0

    async def messages(self) -> AsyncGenerator[pb.FollowResponse]:
        while True:
            stream = await self._open()
            try:
                async with aclosing(self._read(stream)) as messages:
                    async for message in messages:
                        yield message
            except DeadlineExceeded:
                self._limit_factor *= 2
            except Unavailable:
                if self._calls.is_closed:
                    raise

    async def _open(self) -> Stream:
        """Open a stream. If there has ever been a response, retry until the timeout has passed since the last one."""
        while True:
            try:
                # A healthy member sends its first message at once (`is_prompt`), so a slow one is soon left.
                return await self._calls.open(lambda e: e.history.Follow, self._request, self._timeout, is_prompt=True)
            except QuotaExceeded as error:
                if self._retry_until is None:
                    raise
                await wait_for_quota(error)  # the broken stream may still count towards the quota
                self._retry_until = _now() + self._timeout  # the refusal shows that the cluster is reachable
            except Unavailable:
                has_time_left = self._retry_until is not None and _now() < self._retry_until
                if self._calls.is_closed or not has_time_left:
                    raise

    async def _read(self, stream: Stream) -> AsyncGenerator[pb.FollowResponse]:
        """Yield the messages of one stream. Raises DeadlineExceeded if it falls silent."""
        opened_at = _now()
        silence_limit = self._timeout  # without another member, leaving early would not help
        if self._calls.may_have_alternative:
            silence_limit = self._limit_factor * SILENT_SECONDS
        leave_after_seconds = min(silence_limit, self._timeout)

        async with aclosing(stream.messages(leave_after_seconds)) as messages:
            async for message in messages:
                now = _now()
                self._retry_until = now + self._timeout
                if now > opened_at + silence_limit:
                    self._limit_factor = 1  # this stream has outlasted the limit, so the link is fast enough
                yield message


@final
class _Progress:
    """Remembers what has been delivered, because a new stream may repeat the first changes of a revision."""

    def __init__(self, cluster_revision: int) -> None:
        self._cluster_revision = cluster_revision
        self._offset = (0, 0)  # the last delivered change: its revision, and its position (`sub`) in that revision
        self.is_caught_up = False

    def note_cluster_revision(self, revision: int) -> None:
        """Remember the revision in a response's header, which is 0 if it has none. Raises if it has decreased."""
        if 0 < revision < self._cluster_revision:
            raise RevisionError(f"the cluster has gone back from revision {self._cluster_revision}, as after a restore")
        self._cluster_revision = max(self._cluster_revision, revision)

    def take_new_changes(self, message: pb.FollowResponse) -> list[Change]:
        """Return the changes that have not been delivered yet, and count them as delivered."""
        changes = map(Change.of, message.changes)
        new_changes = [change for change in changes if (change.revision, change.sub) > self._offset]
        if new_changes:
            last = new_changes[-1]
            self._offset = (last.revision, last.sub)
        return new_changes


def _now() -> float:
    return asyncio.get_running_loop().time()

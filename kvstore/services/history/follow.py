"""Follow streams the changes of a range from a given point, then a caught-up marker, then each new change.

The watch hub only signals new revisions. The changes and their authors are read from the store, like all history.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import final

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import Code, KvError
from kvstore.mvcc.history.changes import read_history
from kvstore.mvcc.watch import WatchHub
from kvstore.pb.history_pb2 import FollowRequest, FollowResponse, ReadHistoryRequest
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

Span = tuple[int, int]  # the first and the last revision


async def follow(hub: WatchHub, request: FollowRequest) -> AsyncGenerator[FollowResponse, None]:
    """Has no end. The request's time is not read. Raises KvError for an empty range."""
    caught_up = False
    async with aclosing(new_spans(hub, request.key, request.range_end, request.from_revision)) as spans:
        async for first, last in spans:
            if first <= last:
                async for response in _changes(hub, request, first, last):
                    yield response
            elif caught_up:
                yield FollowResponse(revision=last)
            if not caught_up:
                yield FollowResponse(revision=last, caught_up=True)
                caught_up = True


async def new_spans(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span, None]:
    """Where to look for the changes of a range from revision `first` on: in all that there is by now, then in what is
    new. Has no end. An empty span says that there is nothing up to there. Raises KvError for an empty range."""
    done = max(first - 1, 0)  # everything up to here has been told
    while True:
        newest = max(done, hub.store.current_revision)
        yield done + 1, newest
        done = newest
        async with aclosing(_watched(hub, key, range_end, done + 1)) as spans:
            async for span in spans:
                yield span
                done = span[1]


async def _changes(
    hub: WatchHub, request: FollowRequest, first: int, last: int
) -> AsyncGenerator[FollowResponse, None]:
    """At least one response, if only to say how far it is."""
    wanted = ReadHistoryRequest(
        key=request.key,
        range_end=request.range_end,
        from_revision=first,
        to_revision=last,
        user=request.user,
        kind=request.kind,
    )
    waiting = FollowResponse()
    async with aclosing(read_history(hub.store, wanted)) as lists:
        async for changes in lists:
            if waiting.changes:
                yield waiting
            # More of its last revision may follow in the next list.
            waiting = FollowResponse(changes=changes, revision=changes[-1].event.kv.mod_revision - 1)
    waiting.revision = last
    yield waiting


async def _watched(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span, None]:
    """Until the watch is overtaken by a compaction, or needs too much memory. The rest is read as history."""
    done = first - 1
    mailbox = Mailbox(hub.store.responses)
    stream = hub.open_stream(mailbox)
    try:
        stream.create(
            WatchCreateRequest(
                key=key, range_end=range_end, start_revision=first, progress_notify=True, compaction_progress=True
            )
        )
        while True:
            message = WatchResponse.FromString(await mailbox.take())
            if not mailbox.queued_bytes:
                stream.drained()
            if message.canceled and message.created:
                raise KvError(Code.INVALID_ARGUMENT, message.cancel_reason)
            if message.canceled:
                return
            revisions = [message.events[at].kv.mod_revision for at in (0, -1)] if message.events else []
            progress = 0 if revisions or message.created else message.header.revision
            del message  # it has the values, and there may be thousands of readers that wait
            if revisions and revisions[-1] > done:
                # All that there is by now: whoever is slower than the writers would else fall behind more and more.
                begin, done = max(revisions[0], done + 1), hub.store.current_revision
                yield begin, done
            elif progress:
                done = max(progress, done)
                yield done + 1, done
    finally:
        stream.close()
        mailbox.close()


@final
class Mailbox:
    """A WatchSink for one reader. If the memory budget drops its messages, the reader finds its watch cancelled."""

    def __init__(self, budget: ResponseBudget) -> None:
        self._messages: asyncio.Queue[bytes] = asyncio.Queue()
        self._budget = budget
        self._backlog = Backlog(budget, self._drop)
        self._is_dropped = False

    @property
    def queued_bytes(self) -> int:
        return self._backlog.size

    def send(self, messages: list[bytes]) -> None:
        if self._is_dropped:
            return
        for message in messages:
            self._messages.put_nowait(message)
            self._backlog.add(len(message))
        self._budget.enforce_ceiling()

    async def take(self) -> bytes:
        message = await self._messages.get()
        self._backlog.add(-len(message))
        return message

    def close(self) -> None:
        self._backlog.close()

    def _drop(self) -> None:
        self._is_dropped = True
        while not self._messages.empty():
            self._messages.get_nowait()
        self._messages.put_nowait(WatchResponse(canceled=True).SerializeToString())

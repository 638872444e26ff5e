"""Tells a reader of the history which revisions to read next, as a range of keys changes.

For example, a reader begins at revision 5, in a store that is at revision 9:

    at once                                  Span(5, 9)
    the range changes at revision 12         Span(12, 12)
    only other keys change, up to 20         Span.progress(20), which is empty

The spans come from a watch, whose events are discarded.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple, final

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import Code, KvError
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchResponse
from kvstore.store.state.mvcc.watch import WatchHub, WatchStream


class Span(NamedTuple):
    """The revisions from `first` to `last`, both included."""

    first: int
    last: int

    @staticmethod
    def progress(revision: int) -> Span:
        """Return an empty span, which says that there is nothing more to read up to this revision."""
        return Span(revision + 1, revision)

    @property
    def is_empty(self) -> bool:
        return self.first > self.last


async def new_spans(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span]:
    """Yield the spans in which a range may have changed, from revision `first` on, until cancelled.

    The first span covers all existing revisions. Raises KvError if the key range is empty.
    """
    covered = max(first - 1, 0)  # the last revision that a yielded span has covered
    while True:  # whenever the watch is cancelled, catch up and start a new one
        newest = max(covered, hub.store.current_revision)
        yield Span(covered + 1, newest)
        covered = newest
        async with aclosing(_watch_spans(hub, key, range_end, covered + 1)) as spans:
            async for span in spans:
                yield span
                covered = span.last


async def _watch_spans(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span]:
    """Yield the spans that a watch reports, until the watch is cancelled by a compaction or for lack of memory."""
    request = WatchCreateRequest(
        key=key, range_end=range_end, start_revision=first, progress_notify=True, compaction_progress=True
    )
    covered = first - 1
    mailbox = Mailbox(hub.store.responses)
    stream = hub.open_stream(mailbox)
    try:
        stream.create(request)
        while (reported := await _next_report(stream, mailbox)) is not None:
            if reported.is_empty:
                covered = max(reported.last, covered)
                yield Span.progress(covered)
            elif reported.last > covered:
                # Extend the span to the current revision. A reader that is slower than the writers would otherwise fall
                # ever further behind.
                begin = max(reported.first, covered + 1)
                covered = hub.store.current_revision
                yield Span(begin, covered)
    finally:
        stream.close()
        mailbox.close()


async def _next_report(stream: WatchStream, mailbox: Mailbox) -> Span | None:
    """Return the span of the watch's next events or progress notification, or None if the watch is cancelled.

    The response itself is freed on return, since thousands of paused readers must not each hold its values.
    """
    while True:
        response = WatchResponse.FromString(await mailbox.take())
        if not mailbox.queued_bytes:
            stream.drained()

        if response.canceled and response.created:  # the watch was refused
            raise KvError(Code.INVALID_ARGUMENT, response.cancel_reason)
        if response.canceled:
            return None
        if response.events:
            return Span(response.events[0].kv.mod_revision, response.events[-1].kv.mod_revision)
        if not response.created and response.header.revision:
            return Span.progress(response.header.revision)


@final
class Mailbox:
    """A WatchSink that queues the messages of one reader.

    If the memory budget drops the queued messages, the reader is told that its watch is cancelled.
    """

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

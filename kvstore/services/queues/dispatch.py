"""Dispatch for consumer groups: the leader follows the changes of their keys and proposes them as tasks.

At most `WINDOW` changes of a subscription are in its queue, so its backlog costs nothing. If two members believe that
they lead, or a response was lost, apply accepts one batch (TasksFeed) from each offset and refuses the others.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import aclosing
from fnmatch import translate
from hashlib import blake2b
from typing import Final, final

import structlog

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.common.topics import order_of, split_key
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, is_delete
from kvstore.mvcc.history.log import events_of
from kvstore.pb.history_pb2 import Change, Place
from kvstore.pb.tasks_pb2 import Fed, Subscription, TaskCommand, TasksFeed
from kvstore.server.background import Background
from kvstore.server.server import KvServer
from kvstore.services.history.follow import new_spans
from kvstore.state.command import Op
from kvstore.state.queues.assignment import Ledger
from kvstore.state.queues.subscriptions import END_OF_REVISION, next_revision
from kvstore.state.queues.tasks import TaskEvents

log = structlog.get_logger(__name__)

WINDOW: Final = 1000  # changes in a queue; when half of them are done, the next ones come
FED_MAX: Final = 500  # in one entry
KEY_BYTES_MAX: Final = 1024  # of a key that is shown beside its task, so that a feed is never too large
PASSED_MAX: Final = 10_000  # revisions without a wanted change, until the place is moved
READS_MAX: Final = 16  # subscriptions that read events at the same time; each holds their values meanwhile
POLL_SECONDS: Final = 0.5  # whether this member leads
RETRY_SECONDS: Final = 0.2
RETRY_SECONDS_MAX: Final = 10.0  # as while the cluster has an alarm


@final
class Dispatchers:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._leads = False  # when `look` was called last
        self._dispatchers: dict[str, tuple[int, asyncio.Task[None]]] = {}  # by queue, with the subscription's id
        self._full: dict[str, asyncio.Event] = {}  # by queue: set when there is room again
        self._reads = asyncio.Semaphore(READS_MAX)
        self._background = Background()
        server.tasks.on_events.append(self._on_events)

    def start(self) -> None:
        self._background.start(self._run())

    async def _run(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(POLL_SECONDS)

    def look(self) -> None:
        """Begin and end feeders, where this member has begun or ceased to lead, or subscriptions have changed."""
        ledger, leads = self._server.tasks.ledger, self._server.leads
        changed, ledger.changed_sources = ledger.changed_sources, set()
        if leads != self._leads:
            self._leads = leads
            changed = {*ledger.sources, *self._dispatchers}
        for queue in sorted(changed):
            source = ledger.sources.get(queue) if leads else None
            id_, dispatcher = self._dispatchers.get(queue, (0, None))
            if dispatcher is not None and (source is None or source.id != id_):
                dispatcher.cancel()
                del self._dispatchers[queue]
            if source is not None and queue not in self._dispatchers:
                self._dispatchers[queue] = (source.id, asyncio.create_task(self._feed(queue, source.id)))

    async def stop(self) -> None:
        await self._background.stop()
        dispatchers = [dispatcher for _, dispatcher in self._dispatchers.values()]
        for dispatcher in dispatchers:
            dispatcher.cancel()
        await asyncio.gather(*dispatchers, return_exceptions=True)

    def _on_events(self, _: TaskEvents) -> None:
        self.look()
        for queue, event in self._full.items():
            if fed(self._server.tasks.ledger, queue) <= WINDOW // 2:
                event.set()

    # One of them

    async def _feed(self, queue: str, id_: int) -> None:
        """As long as the subscription is there. What fails is begun anew at the place that the state has."""
        wait = RETRY_SECONDS
        while (source := self._server.tasks.ledger.sources.get(queue)) is not None and source.id == id_:
            before = _tuple(source.place)
            try:
                await self._follow(queue, source)
            except KvError as error:
                log.info("restarting the dispatcher of a subscription", subscription=queue, reason=error.message)
            except Exception:  # top of a task
                log.exception("could not dispatch the changes of a subscription", subscription=queue)
            wait = min(2 * wait, RETRY_SECONDS_MAX) if _tuple(source.place) == before else RETRY_SECONDS
            await asyncio.sleep(wait)

    async def _follow(self, queue: str, source: Subscription) -> None:
        first = self._server.store.horizon.highest(*range_bounds(source.key, source.range_end))
        if source.place.revision and next_revision(source.place) < first:
            log.warning("subscription missed changes that were pruned from history", subscription=queue, before=first)
            await self._propose(queue, source, Place(revision=first - 1, sub=END_OF_REVISION), missed=first)
        begin = next_revision(source.place)
        async with aclosing(new_spans(self._server.hub, source.key, source.range_end, begin)) as spans:
            async for first, last in spans:
                if first <= last:
                    await self._read(queue, source, first, last)
                if last - source.place.revision >= PASSED_MAX:  # whoever leads next need not look at it again
                    await self._propose(queue, source, Place(revision=last, sub=END_OF_REVISION))

    async def _read(self, queue: str, source: Subscription, first: int, last: int) -> None:
        """Propose what the subscription wants of these revisions."""
        begin, end = schema.event_from(first if first > 1 else 0), schema.event_from(last + 1)  # 0: whatever is known
        while begin < end:
            async with self._reads:
                await asyncio.sleep(0)  # or all subscriptions would read in one turn of the loop
                found, begin = await self._find(queue, source, begin, end)
            while found:
                room = min(await self._room(queue), FED_MAX)
                await self._propose(queue, source, found[min(room, len(found)) - 1].place, found[:room])
                del found[:room]

    async def _find(self, queue: str, source: Subscription, begin: bytes, end: bytes) -> tuple[list[Fed], bytes]:
        """The wanted changes among the next events, and where to go on. No value is kept while a feeder waits."""
        pattern, bounds = pattern_of(source), range_bounds(source.key, source.range_end)
        place, kind = schema.event_row(source.place.revision, source.place.sub), source.kind
        async with aclosing(events_of(self._server.store, *bounds, begin, end)) as lists:
            async for events in lists:
                keyed = [(row, event_key(event)) for row, event in events if row > place and _is_of(kind, event)]
                # Messages of a topic have few keys.
                common = {key: _fed(queue, key) for key in {key for _, key in keyed} if is_wanted(pattern, key)}
                if events:
                    return [_placed(common[key], row) for row, key in keyed if key in common], events[-1][0] + b"\0"
        return [], end

    async def _room(self, queue: str) -> int:
        """How many changes the queue can take, which is at least one."""
        ledger = self._server.tasks.ledger
        if fed(ledger, queue) >= WINDOW:
            event = self._full[queue] = asyncio.Event()
            try:
                await event.wait()
            finally:
                del self._full[queue]
        return max(WINDOW - fed(ledger, queue), 1)

    async def _propose(
        self, queue: str, source: Subscription, place: Place, changes: Sequence[Fed] = (), missed: int = 0
    ) -> None:
        """Raises KvError. Then maybe the place has moved all the same."""
        feed = TasksFeed(
            queue=queue, id=source.id, after=source.place, place=place, changes=changes, missed_revision=missed
        )
        await self._server.propose_one(Op.TASK, TaskCommand(feed=feed).SerializeToString())


def _tuple(place: Place) -> tuple[int, int]:
    return place.revision, place.sub


def fed(ledger: Ledger, queue: str) -> int:
    """How many changes are in the queue and have not ended."""
    known = ledger.queues.get(queue)
    if known is None:
        return 0
    return known.row.waiting + known.row.behind + known.row.delayed + known.running


def pattern_of(source: Subscription) -> re.Pattern[str] | None:
    """Of the names of topics."""
    return re.compile(translate(source.pattern)) if source.pattern else None


def is_wanted(pattern: re.Pattern[str] | None, key: bytes) -> bool:
    """Places of subscriptions are no news: who reads all keys would read of each place that is reached."""
    if pattern is None:
        return not key.startswith(SUBSCRIPTION_KEYS)
    message = split_key(key)
    return message is not None and pattern.fullmatch(message[0]) is not None


def _is_of(kind: "Change.Kind.ValueType", event: bytes) -> bool:
    return kind == Change.ANY or is_delete(event) == (kind == Change.DELETE)


def _fed(queue: str, key: bytes) -> bytes:
    """An encoded Fed without its place."""
    order = order_of(key)
    digest = blake2b(b"%b\0%b" % (queue.encode(), order), digest_size=16).digest() if order else b""
    return Fed(key=key[:KEY_BYTES_MAX], order=digest).SerializeToString()


def _placed(fed: bytes, row: bytes) -> Fed:
    found = Fed.FromString(fed)
    found.place.revision, found.place.sub = schema.split_event(row)
    return found

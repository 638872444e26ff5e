"""Measurements with streams: events of watches, and renewals of leases."""

import asyncio
import functools
import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from bench.channel import Channel, Stream, dial
from bench.histogram import Histogram
from bench.load import Connection, Load, Measured, Operation, Window, connect, disconnect
from bench.measure import MIB, Numbers, RefusedError, Scene, as_numbers, check
from bench.messages import Keys
from kvstore.pb import rpc_pb2 as pb
from raft.varint import varint_at

WATCH: Final = "/etcdserverpb.Watch/Watch"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
WATCHES_EACH: Final = 10  # on a stream; each stream has its own connection
AHEAD: Final = 20  # the most puts whose events have not reached all watchers yet
ARRIVE_SECONDS: Final = 60.0  # the measurement fails after this long without an event
CATCH_UP_SECONDS: Final = 10.0  # etcd needs minutes for the whole backlog
LEASES: Final = 50
TTL_SECONDS: Final = 600


@functools.lru_cache(maxsize=1024)
def events_in(message: bytes) -> int:
    """Count the events (field 11) of a WatchResponse. Cached, since watchers of the same keys get equal bytes."""
    count = place = 0
    while place < len(message):
        tag = message[place]
        number, place = varint_at(message, place + 1)
        if tag & 7 == 2:
            place += number
        count += tag == 0x5A
    return count


class Watcher:
    """A stream with one or more watches of the same prefix. `events` counts the events of all of them."""

    def __init__(
        self,
        channel: Channel,
        prefix: bytes,
        arrived: Callable[[int], None] | None = None,
        *,
        start: int = 0,
        watches: int = 1,
    ) -> None:
        """Calls arrived(events) for each response."""
        self._watches = watches
        self._made = 0
        self.events = 0
        self._arrived = arrived
        self.ended: int | None = None  # the stream's status
        self.last = 0.0  # when the newest event came
        self._created: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._moved = asyncio.Event()
        self._stream: Stream = channel.stream(WATCH, self._first, self._end)
        create = pb.WatchCreateRequest(key=prefix, range_end=after(prefix), start_revision=start)
        for _ in range(watches):
            self._stream.send(pb.WatchRequest(create_request=create).SerializeToString())

    def _first(self, message: bytes) -> None:
        answer = pb.WatchResponse.FromString(message)
        if answer.canceled or not answer.created:
            self._created.set_exception(RefusedError(f"the watch was not made: {answer.cancel_reason}"))
            return
        self._made += 1
        if self._made == self._watches:
            self._stream.received = self._received
            self._created.set_result(None)

    def _received(self, message: bytes) -> None:
        count = events_in(message)
        self.events += count
        self.last = time.perf_counter()
        self._moved.set()
        if self._arrived is not None:
            self._arrived(count)

    def _end(self, status: int) -> None:
        self.ended = status
        self._moved.set()
        if not self._created.done():
            self._created.set_exception(RefusedError(f"the watch ended with gRPC status {status}"))

    async def created(self) -> None:
        await asyncio.wait_for(self._created, ARRIVE_SECONDS)

    async def until(self, revisions: int, seconds: float = math.inf) -> None:
        """Wait until each watch has this many events, or for the first response after `seconds`. More are an error."""
        events = revisions * self._watches
        end = time.perf_counter() + seconds
        while self.events < events and self.last < end:
            self._moved.clear()
            if self.ended is not None:
                raise RefusedError(f"the watch ended with gRPC status {self.ended}")
            try:
                await asyncio.wait_for(self._moved.wait(), ARRIVE_SECONDS)
            except TimeoutError:
                raise RefusedError(f"{self.events} of {events} events came, then none for a minute") from None
        if self.events > events:
            raise RefusedError(f"{self.events} events came where {events} were due")


def after(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


class FanOut:
    """Puts to a watched prefix, with at most AHEAD puts whose events have not reached all watchers."""

    def __init__(self, connection: Connection, put: Operation, watchers: int) -> None:
        self._connection = connection
        self._put = put
        self._watchers = watchers
        self._begun = 0
        self.delivered = 0
        self.answered = 0
        self.failed: Counter[str] = Counter()
        self._stopped = True

    def start(self) -> None:
        self._stopped = False
        self.arrived(0)

    def stop(self) -> None:
        self._stopped = True

    def arrived(self, events: int) -> None:
        """Count the events that a watcher has received, and start more puts if there is room."""
        self.delivered += events
        while not self._stopped and self._begun * self._watchers - self.delivered < AHEAD * self._watchers:
            self._begun += 1
            self._connection.call(self._put.path, self._put.message(), self._answered)

    def _answered(self, status: int, response: bytes) -> None:
        self.answered += status == 0
        if status:
            self.failed[f"gRPC status {status}"] += 1
            self._stopped = True

    @property
    def begun(self) -> int:
        return self._begun


async def fan_out(scene: Scene) -> Numbers:
    """Measure the events per second that all watchers of one prefix receive together."""
    prefix = b"fan-out/"
    count = scene.effort.watchers
    channels = [await dial(scene.leader_url, scene.members.context) for _ in range(count // WATCHES_EACH)]
    [putting] = await connect([scene.leader_url], 1, scene.members.context)
    try:
        fan = FanOut(putting, Keys(prefix).put(), count)
        watchers = [Watcher(channel, prefix, fan.arrived, watches=WATCHES_EACH) for channel in channels]
        for watcher in watchers:
            await watcher.created()
        before = await scene.state()
        fan.start()
        await asyncio.sleep(scene.effort.warm_up)
        window = Window(scene.members.pids)
        delivered = fan.delivered
        await asyncio.sleep(scene.effort.seconds)
        events, measured = fan.delivered - delivered, window.close(0, fan.failed)
        fan.stop()
        for watcher in watchers:
            await watcher.until(fan.begun)
        moved = (await scene.state()).revision - before.revision
    finally:
        await disconnect([*channels, putting])
    if fan.failed or moved != fan.begun or not events:
        raise RefusedError(f"{moved} of {fan.begun} puts were done, {events} events came {dict(fan.failed) or ''}")
    return {**event_numbers(events, measured), "watchers": count, "rss_mb": scene.members.rss_bytes() / MIB}


def event_numbers(events: int, measured: Measured) -> Numbers:
    return {
        "rate": events / measured.seconds,
        "cpu_us": measured.server_cpu / events * 1e6,
        "generator_cpu_us": measured.generator_cpu / events * 1e6,
        "generator_share": measured.generator_cpu / measured.seconds,
        "done": events,
        "seconds": measured.seconds,
    }


async def full_rate(scene: Scene, *, connections: int = 100, each: int = 10) -> Numbers:
    """Measure one watcher during puts at full speed, until it has received the last event."""
    prefix = b"full-rate/"
    put = Keys(prefix).put()
    watching = await dial(scene.leader_url, scene.members.context)
    opened = await connect([scene.leader_url], connections, scene.members.context)
    try:
        watcher = Watcher(watching, prefix)
        await watcher.created()
        before = await scene.state()
        window = Window(scene.members.pids)
        load = Load(opened, lambda: put, scene.members.pids)
        puts = await load.closed(connections * each, scene.effort.seconds)
        answered = time.perf_counter()
        await watcher.until(puts.writes)
        measured = window.close(puts.writes, load.failed)
        check(puts, before, await scene.state())
    finally:
        await disconnect([watching, *opened])
    behind = max(0.0, watcher.last - answered)
    return {**event_numbers(watcher.events, measured), "behind_s": behind, "put_rate": puts.done / puts.seconds}


async def catch_up(scene: Scene) -> Numbers:
    """Measure a watch that starts in the past and receives the newer half of the keys, for 10 s at most."""
    due = scene.keys.count // 2
    start = (await scene.state()).revision - due + 1
    watching = await dial(scene.leader_url, scene.members.context)
    try:
        window = Window(scene.members.pids)
        watcher = Watcher(watching, scene.keys.prefix, start=start)
        await watcher.created()
        await watcher.until(due, CATCH_UP_SECONDS)
        measured = window.close(0, Counter())
    finally:
        await watching.close()
    return event_numbers(watcher.events, measured)


async def keep_alives(scene: Scene) -> Numbers:
    """Measure keep-alives per second. Each lease has its own connection, and is renewed in a closed loop."""
    granted = pb.LeaseGrantRequest(TTL=TTL_SECONDS).SerializeToString()
    ask = scene.members.ask
    leases = [pb.LeaseGrantResponse.FromString(await ask(scene.leader, GRANT, granted)).ID for _ in range(LEASES)]
    channels = [await dial(scene.leader_url, scene.members.context) for _ in leases]
    try:
        keepers = [Keeper(channel, lease) for channel, lease in zip(channels, leases, strict=True)]
        await asyncio.sleep(scene.effort.warm_up)
        window = Window(scene.members.pids)
        for keeper in keepers:
            keeper.record = window.histogram.record
        await asyncio.sleep(scene.effort.seconds)
        measured = window.close(0, Counter())
        for keeper in keepers:
            await keeper.stop()
    finally:
        await disconnect(list(channels))
    for lease in leases:
        await ask(scene.leader, REVOKE, pb.LeaseRevokeRequest(ID=lease).SerializeToString())
    wrong = [keeper.wrong for keeper in keepers if keeper.wrong]
    if wrong or not measured.done:
        raise RefusedError(f"keep-alives failed: {', '.join(wrong)}")
    return as_numbers(measured)


class Keeper:
    """Renews a lease over a stream, `pause` seconds after each response."""

    def __init__(self, channel: Channel, lease: int, *, pause: float = 0.0) -> None:
        self._pause = pause
        self._lease = lease
        self._message = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()
        self._stream = channel.stream(KEEP_ALIVE, self._received, self._end)
        self._stopping = False
        self._idle = asyncio.Event()
        self.record = Histogram().record
        self.wrong = ""
        self._ask()

    def _ask(self) -> None:
        self._asked = time.perf_counter()
        self._stream.send(self._message)

    def _received(self, message: bytes) -> None:
        self.record(time.perf_counter() - self._asked)
        answer = pb.LeaseKeepAliveResponse.FromString(message)
        if self._lease != answer.ID or answer.TTL <= 0:
            self.wrong = f"lease {self._lease:x} answered TTL {answer.TTL}"
        if self._stopping or self.wrong:
            self._idle.set()
        elif self._pause:
            asyncio.get_running_loop().call_later(self._pause, self._ask)
        else:
            self._ask()

    def _end(self, status: int) -> None:
        self.wrong = self.wrong or f"the stream ended with gRPC status {status}"
        self._idle.set()

    async def stop(self) -> None:
        self._stopping = True
        await asyncio.wait_for(self._idle.wait(), ARRIVE_SECONDS)
        self._stream.cancel()

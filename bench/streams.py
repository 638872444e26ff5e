"""Clients with streams: watchers, and keepers of leases with the measurement of their rate."""

import asyncio
import functools
import time
from collections import Counter
from typing import Final

from bench.channel import Channel, Stream, dial
from bench.histogram import Histogram
from bench.load import Window, disconnect
from bench.measure import Numbers, RefusedError, Scene, as_numbers
from kvstore.pb import rpc_pb2 as pb
from raft.varint import varint_at

WATCH: Final = "/etcdserverpb.Watch/Watch"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
ARRIVE_SECONDS: Final = 60.0  # the measurement fails after this long without an event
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
    """A stream with a watch of a prefix."""

    def __init__(self, channel: Channel, prefix: bytes) -> None:
        self.events = 0
        self.ended: int | None = None  # the stream's status
        self._created: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._moved = asyncio.Event()
        self._stream: Stream = channel.stream(WATCH, self._first, self._end)
        create = pb.WatchCreateRequest(key=prefix, range_end=after(prefix))
        self._stream.send(pb.WatchRequest(create_request=create).SerializeToString())

    def _first(self, message: bytes) -> None:
        answer = pb.WatchResponse.FromString(message)
        if answer.canceled or not answer.created:
            self._created.set_exception(RefusedError(f"the watch was not made: {answer.cancel_reason}"))
            return
        self._stream.received = self._received
        self._created.set_result(None)

    def _received(self, message: bytes) -> None:
        self.events += events_in(message)
        self._moved.set()

    def _end(self, status: int) -> None:
        self.ended = status
        self._moved.set()
        if not self._created.done():
            self._created.set_exception(RefusedError(f"the watch ended with gRPC status {status}"))

    async def created(self) -> None:
        await asyncio.wait_for(self._created, ARRIVE_SECONDS)

    async def until(self, events: int) -> None:
        """Wait until this many events have arrived. More are an error."""
        while self.events < events:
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
        await disconnect(channels)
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

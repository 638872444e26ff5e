"""The simulated network between members: a Transport on top of the Raft simulator's SimNetwork.

A message is delivered to whichever process the receiving member is running when it arrives. As with the real transport,
each pair of processes verify each other's identity once, and a member that is refused is notified.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

from kvstore.errors import TIMEOUT, TIMEOUT_CONNECTION_LOST, KvError
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.replica import Replica
from raft.errors import PeerRefused
from raft.messages import Message
from raft.snapshot import SnapshotFailed, SnapshotHeader, SnapshotReader, SnapshotReceiver, pieces
from raft.testing.loop import MILLISECOND, SECOND, Process, SimLoop
from raft.transport.base import Receive, Transport
from raft.transport.grpc import PeerIdentity
from raft.types import NO_NODE, NodeId
from tests.sim.member.options import Options
from tests.sim.raft.network import Hold, Link, SimNetwork

MICROSECOND: Final = MILLISECOND // 1000
ASK_SECONDS: Final = 5.0  # the time until a call to an unreachable peer fails; on a real connection, keepalives do that
_FRAME_BYTES: Final = 16_384
_SMALL_BYTES: Final = 4096  # a slow link does not delay smaller responses, nor Raft's messages


class Lost(Exception):
    """Raised when a call gets no response. The message gives the reason."""


@final
class LoopClock:
    """Lets a SimNetwork use the loop as its clock, in microseconds."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop

    @property
    def now(self) -> int:
        return self._loop.now // MICROSECOND

    def at(self, time: int, handler: Callable[[Any], None], argument: Any) -> None:
        self._loop.at(time * MICROSECOND, handler, argument, context=self._loop.root.context)

    def after(self, delay: int, handler: Callable[[Any], None], argument: Any) -> None:
        self.at(self.now + delay, handler, argument)


@final
class Network:
    """All links, and the transports at their ends."""

    def __init__(self, options: Options, loop: SimLoop, injected: Counter[str]) -> None:
        self.loop = loop
        self.options = options
        self.ends: dict[NodeId, SimTransport] = {}
        self.cuts: Counter[Link] = Counter()
        self._sim = SimNetwork(options, LoopClock(loop), injected, self._deliver)  # type: ignore[arg-type]
        self._met: set[tuple[Process, Process]] = set()  # pairs of processes that have verified each other
        self._rng = options.stream("calls")
        self._asked: dict[asyncio.Future[Any], Process] = {}  # pending calls, and the process that serves each
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self.piece_bytes = options.piece_bytes
        self.rates: dict[NodeId, int] = {}  # the bytes per second at which a node receives the data of calls
        self._free_at: Counter[NodeId] = Counter()  # when each of these slow links can take the next frame

    @property
    def clogged(self) -> dict[Link, int]:
        return self._sim.clogged

    def cut(self, links: list[Link]) -> None:
        self.cuts.update(links)
        self._sim.cut(links)

    def mend(self, links: list[Link]) -> None:
        self.cuts.subtract(links)
        self._sim.reconnect(links)
        self._met.clear()  # connections do not survive a partition, so identities are verified again

    def hold(self, to: NodeId, kinds: tuple[type, ...], sender: NodeId = NO_NODE) -> Hold:
        """Hold back messages of these types to the node `to`, from `sender` or from all, until `release` is called."""
        return self._sim.hold(to, kinds, sender)

    def release(self, hold: Hold) -> None:
        self._sim.release(hold)

    def calm(self, isolated: list[NodeId]) -> None:
        self.cuts.clear()
        self._sim.calm(isolated)
        self._met.clear()

    def is_open(self, sender: NodeId, to: NodeId) -> bool:
        return to in self.ends and self.ends[to].process.alive and self.cuts[sender, to] <= 0

    def send(self, process: Process, messages: list[Message]) -> None:
        """Send the messages, once `process` is no longer busy."""
        if process.busy_until > self.loop.now:
            self.loop.at(process.busy_until, self._sim.send, messages, context=process.context)
        elif process.alive:
            self._sim.send(messages)

    # Request-response calls

    def _delay(self) -> int:
        return int(self.options.network_delay * MICROSECOND * (0.5 + self._rng.random()))

    async def ask(self, sender: SimTransport, to: NodeId, work: Work, timeout: float = ASK_SECONDS) -> Any:
        """Run `work(transport)` in the process of node `to`, and return its result.

        Raise Lost if no response arrives. An exception that `work` raises is passed on.
        """
        answer: asyncio.Future[Any] = self.loop.create_future()
        self._at_root(self._delay(), self._begin, sender, to, work, answer)
        try:
            async with asyncio.timeout(timeout):
                response = await answer
                if isinstance(response, bytes):
                    await self.carry(sender.identity.node_id, len(response))
                return response
        except TimeoutError:
            raise Lost("nothing was heard") from None
        finally:
            self._asked.pop(answer, None)

    async def carry(self, to: NodeId, size: int) -> None:
        """Take the time that a slow link needs for this many bytes. Concurrent calls share it frame by frame."""
        for offset in range(0, size, _FRAME_BYTES):
            if to not in self.rates or size < _SMALL_BYTES:
                return
            span = min(_FRAME_BYTES, size - offset) * SECOND // self.rates[to]
            self._free_at[to] = max(self._free_at[to], self.loop.now) + span
            await asyncio.sleep((self._free_at[to] - self.loop.now) / SECOND)

    def _at_root(self, delay: int, callback: Callable[..., object], *arguments: Any) -> None:
        self.loop.at(self.loop.now + delay, callback, *arguments, context=self.loop.root.context)

    def _begin(self, sender: SimTransport, to: NodeId, work: Work, answer: asyncio.Future[Any]) -> None:
        end = self.ends.get(to)
        if answer.done():
            return
        if self.cuts[sender.identity.node_id, to] > 0:
            self._vanish(answer)
        elif end is None or not end.process.alive:
            self._at_root(self._delay(), _fail, answer, "the connection is refused")
        elif end.process.busy_until > self.loop.now + 2 * ASK_SECONDS * SECOND:  # it responds to no keepalive either
            self._vanish(answer)
        elif self._accepted(sender, end):
            self._asked[answer] = end.process
            end.process.call_soon(self._work, sender, end, work, answer)

    def _vanish(self, answer: asyncio.Future[Any]) -> None:
        """Fail a call to an unreachable peer after ASK_SECONDS, as keepalives would, even if its timeout is longer."""
        self._at_root(int(ASK_SECONDS * SECOND), _fail, answer, "the connection was lost")

    def _work(self, sender: SimTransport, end: SimTransport, work: Work, answer: asyncio.Future[Any]) -> None:
        task = self.loop.create_task(work(end))
        self._tasks[task] = None

        def done(task: asyncio.Task[Any]) -> None:
            self._tasks.pop(task)
            self._at_root(self._delay(), self._end, sender, end, task, answer)

        task.add_done_callback(done)

    def _end(
        self, sender: SimTransport, end: SimTransport, task: asyncio.Task[Any], answer: asyncio.Future[Any]
    ) -> None:
        cut = self.cuts[end.identity.node_id, sender.identity.node_id] > 0
        if task.cancelled():
            _fail(answer, "the other end was stopped")
        elif answer.done() or cut or not end.process.alive:
            task.exception()
            self._vanish(answer)
        elif task.exception() is not None:
            answer.set_exception(task.exception())  # type: ignore[arg-type]
        else:
            answer.set_result(task.result())

    def died(self, process: Process, node_id: NodeId, power: bool) -> None:
        """Reset the connections of a dead process and notify its peers. After a power cut, calls time out instead."""
        for answer in [answer for answer, worker in self._asked.items() if worker is process]:
            if power:
                self._vanish(answer)
            else:
                self._at_root(self._delay(), _fail, answer, "the connection was reset")
        if power:
            return
        for other in list(self.ends.values()):
            link = (other.identity.node_id, node_id)
            if other.process.alive and other.process is not process and self.cuts[link] <= 0:
                self._at_root(self._delay(), other.process.call_soon, other.unreachable, node_id)

    def _deliver(self, message: Message) -> None:
        end = self.ends.get(message.to)
        sender = self.ends.get(message.sender)
        if end is None or not end.process.alive:
            return
        if sender is not None and sender.process.alive and not self._accepted(sender, end):
            return
        end.arrived(message)

    def _accepted(self, sender: SimTransport, end: SimTransport) -> bool:
        pair = (sender.process, end.process)
        if pair in self._met:
            return True
        for one, other in ((sender, end), (end, sender)):
            reason = other.check_peer(one.identity)
            if reason is not None:
                one.process.call_soon(one.refused, PeerRefused(f"{other.identity.node_id:x} refuses us: {reason}"))
                return False
        self._met.add(pair)
        return True


@final
class SimTransport(Transport):
    """The transport of one process of a member."""

    def __init__(self, network: Network, process: Process, identity: PeerIdentity) -> None:
        self.process = process
        self.identity = identity
        self.listening: list[str] = []
        self.channel_factory = None  # unused, since joins.py replaces the functions that open channels
        self.check_peer: Callable[[PeerIdentity], str | None] = lambda peer: None
        self.on_refused: Callable[[PeerRefused], None] = lambda error: None
        self.on_unreachable: Callable[[NodeId], None] | None = None
        self._network = network
        self.calls: SimLeaderCalls | None = None
        self.receive_snapshot: SnapshotReceiver | None = None
        self._receive: Receive | None = None
        self._inbox: list[Message] = []
        self._peers: list[NodeId] = []

    async def start(self, receive: Receive, receive_snapshot: SnapshotReceiver | None = None) -> None:
        self._receive = receive
        self.receive_snapshot = receive_snapshot
        self._network.ends[self.identity.node_id] = self

    def send(self, messages: list[Message]) -> bool:
        self._network.send(self.process, [message for message in messages if message.to in self._peers])
        return True

    async def send_snapshot(self, to: NodeId, header: SnapshotHeader, reader: SnapshotReader) -> None:
        """Send a snapshot piece by piece. The connection may break after any piece."""
        if to not in self._peers:
            raise SnapshotFailed(f"{to:x} is no peer")
        network = self._network
        arrival: Any = None
        try:
            arrival = await network.ask(self, to, lambda end: end.snapshots().begin(header))
            for position, offset, size in pieces(header.files, arrival.offsets, network.piece_bytes):
                data = reader.read(header.files[position].name, offset, size)
                await network.carry(to, size)
                await network.ask(self, to, lambda end, at=(position, offset, data): arrival.write(*at))
            await network.ask(self, to, lambda end: arrival.finish(), timeout=10 * ASK_SECONDS)
        except BaseException as error:
            end = network.ends.get(to)
            if arrival is not None and end is not None:
                end.process.call_soon(arrival.abandon)
            if isinstance(error, Lost):
                raise SnapshotFailed(str(error)) from error
            raise

    def snapshots(self) -> SnapshotReceiver:
        assert self.receive_snapshot is not None
        return self.receive_snapshot

    def unreachable(self, node_id: NodeId) -> None:
        if self._receive is not None and self.on_unreachable is not None and node_id in self._peers:
            self.on_unreachable(node_id)

    def set_peers(self, peers: dict[NodeId, list[str]]) -> None:
        self._peers = [peer for peer in peers if peer != self.identity.node_id]

    def connected(self) -> frozenset[NodeId]:
        own = self.identity.node_id
        return frozenset([peer for peer in self._peers if self._network.is_open(own, peer)])

    async def stop(self) -> None:
        if self._receive is not None:
            self._receive = None
            if self._network.ends.get(self.identity.node_id) is self:
                del self._network.ends[self.identity.node_id]

    def refused(self, error: PeerRefused) -> None:
        self.on_refused(error)

    def arrived(self, message: Message) -> None:
        """Queue a message. Messages that arrive at the same moment are delivered together, as by one socket read."""
        if not self._inbox:
            self.process.call_soon(self._hand_over)
        self._inbox.append(message)

    def _hand_over(self) -> None:
        inbox = self._inbox
        self._inbox = []
        if self._receive is not None:
            self._receive(inbox)


Work = Callable[[SimTransport], Coroutine[Any, Any, Any]]


def _fail(answer: asyncio.Future[Any], reason: str) -> None:
    if not answer.done():
        answer.set_exception(Lost(reason))


@final
class SimLeaderCalls(LeaderCalls):
    def __init__(self, host: Replica, network: Network, transport: SimTransport) -> None:
        super().__init__(host)
        self._network = network
        self._transport = transport
        transport.calls = self

    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        return await _call(self._network, self._transport, member, method, request, timeout)

    async def close(self) -> None:
        pass


@final
class RepairChannel:
    """Stands in for the gRPC channel of a member that repairs its store, and so has no transport yet."""

    def __init__(self, network: Network, process: Process, url: str, options: object) -> None:
        self._network = network
        self._process = process

    def unary_unary(self, path: str, *codecs: None) -> Callable[..., Coroutine[Any, Any, bytes]]:
        async def call(request: bytes, timeout: float, metadata: list[tuple[str, str]]) -> bytes:
            _, cluster_id, sender, receiver, instance = [int(value, 16) for _, value in metadata]
            transport = SimTransport(self._network, self._process, PeerIdentity(cluster_id, sender, instance))
            return await _call(self._network, transport, receiver, path.rpartition("/")[2], request, timeout)

        return call

    async def close(self) -> None:
        pass


async def _call(
    network: Network, sender: SimTransport, to: NodeId, method: str, request: bytes, timeout: float
) -> bytes:
    try:
        answer = await network.ask(sender, to, lambda end: _answer(end, method, request), timeout)
    except Lost as error:
        raise (TIMEOUT if "nothing" in str(error) else TIMEOUT_CONNECTION_LOST).fresh() from None
    if isinstance(answer, KvError):
        raise answer.fresh()
    return bytes(answer)


async def _answer(end: SimTransport, method: str, request: bytes) -> bytes | KvError:
    assert end.calls is not None
    try:
        return await end.calls.answer(method, request)
    except KvError as error:
        return error

"""SimulatedCluster: real Members on a simulated network, disk and clock, for the tests of an application.

Time passes only while a method waits, and takes no real time. The same seed gives the same run.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, Final, final

from raft.errors import Diverged
from raft.member import Environment, Member
from raft.member.attributes import UNSTABLE_DUMP
from raft.member.cluster import contradiction
from raft.member.machine import Machine
from raft.member.state import State, changes_keys
from raft.messages import Message
from raft.runtime import Runtime, SeededRng
from raft.snapshot import PIECE_BYTES, SnapshotFailed, SnapshotHeader, SnapshotReader, SnapshotReceiver, pieces
from raft.testing.clocks import STEP_SECONDS, call_ahead
from raft.testing.disk import Fate, SimFileSystem
from raft.testing.loop import MILLISECOND, Process, SimLoop
from raft.transport.base import Network, Receive, Respond, Transport, by_peer
from raft.types import NodeId

SEGMENT_BYTES: Final = 512  # small enough that a member two save points behind needs a snapshot
RUN_SECONDS_MAX: Final = 600  # `run` fails after this much simulated time, instead of hanging


class SimulatedCluster[S: State]:
    """Starts `size` members, at "node1:7000" and so on. `options` are passed to each Member.

    Unless `check` is false, `apply` reads another time at each member, and `close` fails if the states differ or do not
    survive `dump` and `restore`.
    """

    def __init__(
        self, new_state: Callable[[], S], size: int = 3, *, seed: int = 0, check: bool = True, **options: Any
    ) -> None:
        self.addresses = [f"node{number}:7000" for number in range(1, size + 1)]
        self.members: dict[str, Member[S]] = {}  # the latest member at each address, unless it was killed
        self.loss = 0.0  # the share of Raft messages that is lost
        self.loop = SimLoop()
        self.rng = SeededRng(seed)
        self.listeners: dict[str, _Transport] = {}
        self.processes: dict[str, Process] = {}
        self._isolated: set[str] = set()
        self._is_one_way = False
        self._new_state = new_state
        self._options = options
        self._checks = check
        self._mistake: Exception | None = None
        self._disks: dict[str, SimFileSystem] = {}
        for address in self.addresses:
            self.start(address)

    # Calls, which let simulated time pass

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine, which may use `members`, and return its result."""

        task = self.loop.create_task(work)
        self.loop.run_until_complete(asyncio.wait([task], timeout=RUN_SECONDS_MAX))
        assert task.done(), f"still waiting after {RUN_SECONDS_MAX} simulated seconds"
        return task.result()

    def execute(self, address: str, command: Any, **options: Any) -> Any:
        return self.run(self.at(address, self.members[address].execute(command, **options)))

    def read[T](self, address: str, function: Callable[[S], T], **options: Any) -> T:
        return self.run(self.at(address, self.members[address].read(function, **options)))

    def sleep(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def leader(self) -> str:
        """Wait until a majority of the members agrees on a running leader, and return its address."""

        async def find() -> str:
            while True:
                named = {at: member.leader for at, member in self.members.items() if not self.processes[at].paused}
                for address, leader in named.items():
                    if leader == address and 2 * [*named.values()].count(leader) > len(self.members[address].members):
                        return address
                await asyncio.sleep(0.01)

        return self.run(find())

    def start(self, address: str, **options: Any) -> None:
        """Start or restart a member. A new address needs `join`, or a later `add`."""
        self.run(self.starting(address, **options))

    async def starting(self, address: str, **options: Any) -> None:
        """Do the same as `start`, from within a coroutine."""
        self.kill(address)
        process = self.processes[address] = Process(self.loop, address)
        process.thread_delay = self.delay
        disk = self._disks.setdefault(address, SimFileSystem(self.rng))
        environment = Environment(
            _Network(self, address), disk, Runtime(clock=process.clock, rng=self.rng), SEGMENT_BYTES
        )
        options = {"peers": () if "join" in options else self.addresses, **self._options, **options}
        member = Member(self._new_state(), Path("/data"), address, environment=environment, **options)
        await self.at(address, member.start())
        self.members[address] = member
        if self._checks:
            machine = member._life.machine
            seconds = [*self.processes].index(address) * STEP_SECONDS
            modules = [kind.__module__ for kind in type(machine._state).__mro__]
            machine.apply_command = functools.partial(call_ahead, seconds, modules, machine.apply_command)

    async def at[T](self, address: str, work: Coroutine[Any, Any, T], caller: str = "") -> T:
        """Run a coroutine in a member's process, which a test may pause. Raises ConnectionError if it is killed."""
        process = self.processes[address]
        task = self.loop.create_task(work, context=process.context.copy())
        try:
            while not (await asyncio.wait([task], timeout=0.5))[0]:
                if not process.alive or (caller and not self.is_open(caller, address)):
                    raise ConnectionError("the connection was reset")
            return task.result()
        finally:
            task.cancel()

    # Faults

    def kill(self, address: str, *, lose_disk: bool = False) -> None:
        """Cut the power of a member's machine. Writes that were not synced are lost or torn."""
        if member := self.members.pop(address, None):
            self._mistake = self._mistake or member._life.machine.save_error
        self.listeners.pop(address, None)
        if address in self.processes:
            self.processes[address].kill()
        if lose_disk:
            self._disks.pop(address, None)
        elif address in self._disks:
            self._disks[address].power_cut(Fate.TORN)

    def pause(self, address: str) -> None:
        self.processes[address].pause()

    def partition(self, addresses: Iterable[str], *, one_way: bool = False) -> None:
        """Cut these members off from the others, ending any earlier partition. With `one_way`, they can still send."""
        self._isolated = {addresses} if isinstance(addresses, str) else set(addresses)
        self._is_one_way = one_way

    def heal(self) -> None:
        """End the partition, and resume paused members."""
        self._isolated = set()
        for process in self.processes.values():
            process.resume()

    def close(self) -> None:
        """End the simulation. Raises the first exception that has escaped from a task or callback, or from a check."""
        try:
            if self._checks:
                self._checks = False
                self._check_states()
        finally:
            self._bury()

    def _bury(self) -> None:
        errors = [error.get("exception") or RuntimeError(error["message"]) for _, error in self.loop.errors]
        asyncio._set_running_loop(self.loop)  # `finally` blocks may need the loop while their coroutines are closed
        try:
            self.loop.bury()
        finally:
            asyncio._set_running_loop(None)
        if errors:
            raise errors[0]

    # Checks of the State

    def _check_states(self) -> None:
        self.sleep(0.5)  # lets the followers apply the last command
        machines = {address: member._life.machine for address, member in self.members.items()}
        for error in filter(None, [self._mistake, *[machine.save_error for machine in machines.values()]]):
            raise error
        digests = {address: machine.capture()[1]() for address, machine in machines.items()}
        for one, other in itertools.permutations(machines, 2):
            logs = {
                (self.members[at]._life.directory.identity.cluster_id, machines[at].applied_index)
                for at in (one, other)
            }
            if len(logs) == 1 and (cause := contradiction(digests[one], digests[other])):
                raise Diverged(f"the state of {one} differs from that of {other}, whose clocks differ too: {cause}")
        for address, machine in machines.items():
            if type(state := self._new_state()) is type(machine._state):  # a test may have upgraded the class
                copy = Machine(state, machine._outbox, Path("/data/copy"), self._disks[address], machine._runtime)
                copy.restore(machine.dump())
                if contradiction(digests[address], copy.capture()[1]()):
                    raise Diverged(f"`restore` does not bring back the state that `dump` has saved; or {UNSTABLE_DUMP}")
                if changes_keys(machine._state.dump()) and not changes_keys(state.dump()):
                    raise Diverged("JSON has turned a key into a string, and `restore` does not turn it back")

    # The network

    def is_open(self, source: str, target: str) -> bool:
        is_cut = (source in self._isolated) != (target in self._isolated)
        return target in self.listeners and not (is_cut and (target in self._isolated or not self._is_one_way))

    def delay(self) -> int:
        """Return the duration of a message or of a disk operation, in nanoseconds."""
        return MILLISECOND // 10 + self.rng.below(3 * MILLISECOND)


@final
class _Network(Network):
    def __init__(self, cluster: SimulatedCluster[Any], address: str) -> None:
        self._cluster = cluster
        self._address = address

    def transport(self, cluster_id: int, node_id: NodeId, address: str, respond: Respond) -> Transport:
        return _Transport(self._cluster, (cluster_id, node_id), address, respond)

    async def call(self, address: str, request: bytes) -> bytes:
        cluster = self._cluster
        await asyncio.sleep(cluster.delay() / 1e9)
        if not (cluster.is_open(self._address, address) and cluster.is_open(address, self._address)):
            raise ConnectionError("no route")

        async def respond(respond: Respond = cluster.listeners[address].respond) -> bytes:
            return await respond(request)

        response = await cluster.at(address, respond(), self._address)
        await asyncio.sleep(cluster.delay() / 1e9)
        return response

    async def close(self) -> None:
        pass


@final
class _Transport(Transport):
    def __init__(self, cluster: SimulatedCluster[Any], identity: tuple[int, int], address: str, respond: Respond):
        self.respond = respond
        self._cluster = cluster
        self._identity = identity
        self._address = address
        self._peers: dict[NodeId, list[str]] = {}

    async def start(self, receive: Receive, receive_snapshot: SnapshotReceiver | None = None) -> None:
        self._receive = receive
        self._receive_snapshot = receive_snapshot
        self._cluster.listeners[self._address] = self

    def _peer(self, node_id: NodeId) -> _Transport | None:
        """Return the peer's transport, if it can be reached and has the expected identity."""
        address = self._peers[node_id][0] if node_id in self._peers else ""
        peer = self._cluster.listeners[address] if self._cluster.is_open(self._address, address) else None
        return (
            peer if peer is not None and peer is not self and peer._identity == (self._identity[0], node_id) else None
        )

    def send(self, messages: list[Message]) -> None:
        cluster = self._cluster
        for to, frame in by_peer(messages).items():
            if (peer := self._peer(to)) and cluster.rng.below(1000) >= 1000 * cluster.loss:
                context = cluster.processes[peer._address].context
                cluster.loop.at(cluster.loop.now + cluster.delay(), peer._receive, frame, context=context)

    async def send_snapshot(self, to: NodeId, header: SnapshotHeader, reader: SnapshotReader) -> None:
        async def deliver(receiver: SnapshotReceiver) -> None:
            arrival = await receiver.begin(header)
            try:
                for position, offset, size in pieces(header.files, arrival.offsets, PIECE_BYTES):
                    await arrival.write(position, offset, reader.read(header.files[position].name, offset, size))
                await arrival.finish()
            finally:
                arrival.abandon()

        peer = self._peer(to)
        if peer is None or peer._receive_snapshot is None:
            raise SnapshotFailed(f"{to:x} cannot be reached")
        try:
            await self._cluster.at(peer._address, deliver(peer._receive_snapshot), self._address)
        except ConnectionError as error:
            raise SnapshotFailed(str(error)) from error

    def set_peers(self, peers: dict[NodeId, list[str]]) -> None:
        self._peers = peers

    def connected(self) -> frozenset[NodeId]:
        return frozenset([node_id for node_id in self._peers if self._peer(node_id)])

    async def stop(self) -> None:
        if self._cluster.listeners.get(self._address) is self:
            del self._cluster.listeners[self._address]

"""Helpers that create memory and gRPC transports, for the tests that every transport must pass."""

import asyncio
from collections import defaultdict
from collections.abc import Callable

from raft.messages import Heartbeat, Message
from raft.snapshot import SnapshotReceiver
from raft.transport.base import Transport
from raft.transport.grpc import GrpcTransport, PeerIdentity
from raft.transport.memory import MemoryNetwork, MemoryTransport
from raft.types import NodeId
from tests.support import waiting
from tests.support.ports import free_ports

CLUSTER = 0xC1


async def until(condition: Callable[[], bool], seconds: float = 20.0) -> None:
    """Wait for a condition. The timeout only ends a test that hangs."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.002)


async def other_tasks_finished() -> None:
    """Wait until only the current task is left. gRPC's own tasks finish shortly after their calls."""
    own = {asyncio.current_task()}
    await waiting.until(lambda: asyncio.all_tasks() == own, lambda: f"the end of {asyncio.all_tasks() - own}", 20)


class World:
    """Starts, connects and stops transports of one kind, and collects the messages that they receive."""

    def __init__(self) -> None:
        self.received: dict[NodeId, list[Message]] = {}
        self.transports: dict[NodeId, Transport] = {}
        self.receivers: dict[NodeId, SnapshotReceiver] = {}

    def make(self, node_id: NodeId, queue_bytes_max: int) -> Transport:
        raise NotImplementedError

    def urls(self, node_id: NodeId) -> list[str]:
        return []

    async def start(self, node_id: NodeId, queue_bytes_max: int = 1 << 20) -> Transport:
        received = self.received.setdefault(node_id, [])
        transport = self.transports[node_id] = self.make(node_id, queue_bytes_max)
        await transport.start(received.extend, self.receivers.get(node_id))
        return transport

    def introduce(self) -> None:
        """Tell every transport the addresses of the others."""
        for transport in self.transports.values():
            transport.set_peers({other: self.urls(other) for other in self.transports})

    async def connect(self, *node_ids: NodeId) -> None:
        for node_id in node_ids:
            await self.start(node_id)
        self.introduce()
        await self.joined()

    async def joined(self) -> None:
        for node_id, transport in self.transports.items():
            others = frozenset(self.transports) - {node_id}
            await until(lambda transport=transport, others=others: transport.connected() == others)  # type: ignore[misc]

    async def stop(self, node_id: NodeId) -> None:
        await self.transports.pop(node_id).stop()

    def commits(self, node_id: NodeId) -> list[int]:
        return [m.commit for m in self.received[node_id] if isinstance(m, Heartbeat)]


class MemoryWorld(World):
    def __init__(self) -> None:
        super().__init__()
        self.network = MemoryNetwork()

    def make(self, node_id: NodeId, queue_bytes_max: int) -> Transport:
        return MemoryTransport(self.network, node_id, queue_bytes_max=queue_bytes_max)


class GrpcWorld(World):
    def __init__(self) -> None:
        super().__init__()
        # A port that the kernel chose could go to another test while its node is stopped.
        self.ports: dict[NodeId, int] = defaultdict(lambda: free_ports(1)[0])

    def make(self, node_id: NodeId, queue_bytes_max: int) -> Transport:
        return GrpcTransport(PeerIdentity(CLUSTER, node_id, 1), self.urls(node_id), queue_bytes_max=queue_bytes_max)

    def urls(self, node_id: NodeId) -> list[str]:
        return [f"http://127.0.0.1:{self.ports[node_id]}"]


def beat(to: NodeId, sender: NodeId, number: int) -> Heartbeat:
    return Heartbeat(to, sender, 1, number)

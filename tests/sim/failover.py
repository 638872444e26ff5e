"""python -m tests.sim.failover [EXITS]: how long a cluster cannot commit after its leader's process has exited.

Real nodes with the default settings run in virtual time. The leader exits in the middle of a stream of writes, so the
followers' logs often differ. Each row has EXITS runs (400 by default), and measures the time from the exit until a new
leader has applied an entry of its term. The exit code is 1 if more than 1 % of the runs of a row take over a second.
"""

import asyncio
import random
import sys
from typing import Final

from raft.config import Config, NodeConfig
from raft.messages import Message
from raft.node import Node
from raft.runtime import Runtime, SeededRng
from raft.storage.memory import MemoryStorage
from raft.testing.loop import SimLoop
from raft.transport.memory import MemoryNetwork, MemoryTransport
from raft.types import Configuration, NodeId, Role
from tests.raft.nodes import Machine

SIZES: Final = (3, 5)
DELAYS_MS: Final = (1, 5, 20, 40)  # one way; each message takes up to a quarter more or less
SAVE_SECONDS_MAX: Final = 0.005
POLL_SECONDS: Final = 0.005
GIVE_UP_SECONDS: Final = 30


class Network(MemoryNetwork):
    """Delays messages without reordering those of a link, and reports an exit as late as TCP would."""

    def __init__(self, seconds: float, rng: random.Random) -> None:
        super().__init__()
        self.delay = self._delay_of
        self._one_way = lambda: seconds * rng.uniform(0.75, 1.25)
        self._last_arrivals: dict[tuple[NodeId, NodeId], float] = {}

    def _delay_of(self, message: Message) -> float:
        now = asyncio.get_running_loop().time()
        link = (message.sender, message.to)
        self._last_arrivals[link] = max(now + self._one_way(), self._last_arrivals.get(link, 0) + 1e-6)
        return self._last_arrivals[link] - now

    def leave(self, transport: MemoryTransport) -> None:
        """A peer sees its stream close, connects again, and is refused. That makes three one-way trips."""
        self._nodes.pop(transport.node_id, None)
        for other in self._nodes.values():
            seconds = self._one_way() + self._one_way() + self._one_way()
            asyncio.get_running_loop().call_later(seconds, other.unreachable, transport.node_id)


async def _outage(loop: SimLoop, size: int, delay_ms: int, rng: random.Random) -> float:
    network = Network(delay_ms / 1000, rng)
    ids = tuple(range(1, size + 1))
    loop.root.thread_delay = lambda: int(rng.uniform(0, SAVE_SECONDS_MAX) * 1e9)
    machines: dict[Node, Machine] = {}
    for node_id in ids:
        transport = MemoryTransport(network, node_id)
        machine = Machine()
        transport.set_peers({peer: [] for peer in ids})
        config = NodeConfig(core=Config(node_id=node_id), sync="thread", thrift_seconds=0.005)
        runtime = Runtime(clock=loop.root.clock, rng=SeededRng(rng.getrandbits(64)))
        node = Node(config, MemoryStorage(Configuration(ids)), machine, transport, runtime=runtime)
        machines[node] = machine
        await node.start()
        await asyncio.sleep(rng.random() * config.tick_seconds)  # the members' ticks are not aligned

    async def serving_leader() -> Node:
        async with asyncio.timeout(GIVE_UP_SECONDS):
            while True:
                for node, machine in machines.items():
                    has_applied = machine.entries and machine.entries[-1].term == node.term
                    if has_applied and node.status().role is Role.LEADER:
                        return node
                await asyncio.sleep(POLL_SECONDS)

    leader = await serving_leader()
    await asyncio.sleep(rng.uniform(0.2, 0.3))
    for _ in range(rng.randrange(4)):
        leader.propose(b"write")
        await asyncio.sleep(rng.uniform(0, 0.01))
    del machines[leader]
    exited = loop.time()
    await leader.stop()
    await serving_leader()
    return loop.time() - exited


def outage_seconds(size: int, delay_ms: int, seed: int) -> float:
    loop = SimLoop()
    try:
        return loop.run_until_complete(_outage(loop, size, delay_ms, random.Random(f"{size} {delay_ms} {seed}")))
    finally:
        loop.bury()


def main(exits: int) -> int:
    print("| members | one way | median | 99th percentile | longest | over 1 s |\n|--:|--:|--:|--:|--:|--:|")
    worst = 0
    for size in SIZES:
        for delay_ms in DELAYS_MS:
            times = sorted([outage_seconds(size, delay_ms, seed) for seed in range(exits)])
            slow = sum([seconds > 1 for seconds in times])
            figures = " | ".join([f"{times[at]:.2f} s" for at in (exits // 2, (exits - 1) * 99 // 100, -1)])
            print(f"| {size} | {delay_ms} ms | {figures} | {slow} of {exits} |", flush=True)
            worst = max(worst, slow)
    return int(worst > exits / 100)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if sys.argv[1:] else 400))

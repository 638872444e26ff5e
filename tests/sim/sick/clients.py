"""Models of etcd's clients, which depend on their member to send them away. They record when they are served."""

import asyncio
from collections import defaultdict
from itertools import cycle, pairwise
from typing import Final

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.world import World

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"
KEY: Final = b"key"
THINK_SECONDS: Final = 0.2
TTL: Final = 10  # that of a lock
WITH_LEADER: Final = {"hasleader": "true"}


class Clients:
    def __init__(self, world: World, timeout: float) -> None:
        """`timeout` is the number of seconds after which a client tries the next member."""
        self.served: defaultdict[str, list[float]] = defaultdict(list)
        self.failures: list[str] = []
        self.leases: set[int] = set()
        self._world = world
        self._timeout = timeout

    def start(self) -> None:
        members = self._world.members
        spawn = self._world.loop.root.spawn
        for position, first in enumerate(members):
            order = members[position:] + members[:position]
            spawn(self._call(f"put at {first.name}", order, PUT, pb.PutRequest(key=KEY).SerializeToString()))
            spawn(self._call(f"get at {first.name}", order, RANGE, pb.RangeRequest(key=KEY).SerializeToString()))
            spawn(self._watch(f"watch at {first.name}", order))
            spawn(self._keep_lease(f"lease at {first.name}", order))

    def longest_pause(self) -> tuple[float, str]:
        """Return the longest time for which any one client was not served, and that client."""
        now = self._world.loop.now / SECOND
        return max((end - start, name) for name, times in self.served.items() for start, end in pairwise([*times, now]))

    def _record(self, name: str) -> None:
        self.served[name].append(self._world.loop.now / SECOND)

    async def _fail(self, name: str, reason: object) -> None:
        self.failures.append(f"{name}: {reason}")
        self._world.note("fails", self.failures[-1])
        await asyncio.sleep(0.05)

    async def _call(self, name: str, order: list[Member], method: str, request: bytes) -> None:
        for member in cycle(order):
            try:
                while True:
                    await member.link.call(method, request, self._timeout)
                    self._record(name)
                    await asyncio.sleep(THINK_SECONDS)
            except KvError as error:
                await self._fail(name, error)

    async def _watch(self, name: str, order: list[Member]) -> None:
        """A watch has no timeout, so it depends on its member to close the stream."""

        def receive(messages: list[bytes]) -> None:
            if any(pb.WatchResponse.FromString(message).events for message in messages):
                self._record(name)

        for member in cycle(order):
            stream = member.link.open("/etcdserverpb.Watch/Watch", WITH_LEADER, receive)
            stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=KEY)).SerializeToString())
            await self._fail(name, await stream.ended)

    async def _keep_lease(self, name: str, order: list[Member]) -> None:
        """Like a watch, and like etcd's client, this one stays until its stream is closed."""
        grant = pb.LeaseGrantRequest(TTL=TTL).SerializeToString()
        lease = pb.LeaseGrantResponse.FromString(await order[0].link.call("/etcdserverpb.Lease/LeaseGrant", grant, 5))
        self.leases.add(lease.ID)
        for member in cycle(order):
            stream = member.link.open("/etcdserverpb.Lease/LeaseKeepAlive", WITH_LEADER, lambda _: self._record(name))
            while not stream.ended.done():
                stream.write(pb.LeaseKeepAliveRequest(ID=lease.ID).SerializeToString())
                await asyncio.wait([stream.ended], timeout=THINK_SECONDS)
            await self._fail(name, stream.ended.result())

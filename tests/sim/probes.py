"""Probes: clients that repeat one operation each, and measure for how long they are not served."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from itertools import cycle, pairwise, repeat
from typing import Any, Final

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from tests.sim.member.link import Link
from tests.sim.member.member import Member
from tests.sim.member.world import World

TTL: Final = 10  # that of a lock
_KEY: Final = b"key"
_THINK_SECONDS: Final = 0.4
_WITH_LEADER: Final = {"hasleader": "true"}

Served = Callable[[], None]


class Probes:
    def __init__(self, world: World) -> None:
        self.failures: list[str] = []
        self.leases: set[int] = set()  # those of the raw clients
        self._world = world
        self._served: dict[str, list[float]] = {}

    def longest_pauses(self) -> dict[str, float]:
        assert all(len(times) > 1 for times in self._served.values()), "a client was never served"
        now = self._world.loop.time()
        return {
            name: max(end - start for start, end in pairwise([*times, now])) for name, times in self._served.items()
        }

    def add_programs(self, first: Member) -> None:
        """Each program has a `Client` of its own, so that none learns of a sick member from another."""
        addresses = [member.address for member in self._members_from(first)]

        async def put(client: Client, served: Served) -> None:
            await client.put("watched")

        async def get(client: Client, served: Served) -> None:
            await client.get("watched")

        async def lock(client: Client, served: Served) -> None:
            async with client.lock("taken"):
                served()

        async def watch(client: Client, served: Served) -> None:
            async with client.watch("watched") as events:
                async for _ in events:
                    served()

        async def hold() -> None:
            async with Client(addresses).lock("held") as held:
                await held.lost()
                self.failures.append("a lock was lost")

        self._world.loop.root.spawn(hold())
        for step in (put, get, lock, watch):
            self._world.loop.root.spawn(self._repeat(step.__name__, step, repeat(Client(addresses))))

    async def add_raw_clients(self, first: Member, timeout: float) -> None:
        """Like etcd's clients, these stay with a member until a call fails or the member closes their stream."""
        grant = pb.LeaseGrantRequest(TTL=TTL).SerializeToString()
        lease = pb.LeaseGrantResponse.FromString(await first.link.call("/etcdserverpb.Lease/LeaseGrant", grant, 5)).ID
        self.leases.add(lease)

        async def put(link: Link, served: Served) -> None:
            await link.call("/etcdserverpb.KV/Put", pb.PutRequest(key=_KEY).SerializeToString(), timeout)

        async def get(link: Link, served: Served) -> None:
            await link.call("/etcdserverpb.KV/Range", pb.RangeRequest(key=_KEY).SerializeToString(), timeout)

        async def watch(link: Link, served: Served) -> None:
            def receive(message: bytes) -> None:
                if pb.WatchResponse.FromString(message).events:
                    served()

            stream = link.open("/etcdserverpb.Watch/Watch", _WITH_LEADER, receive)
            stream.write(pb.WatchRequest(create_request={"key": _KEY}).SerializeToString())
            raise await stream.ended

        async def renew(link: Link, served: Served) -> None:
            stream = link.open("/etcdserverpb.Lease/LeaseKeepAlive", _WITH_LEADER, lambda _: served())
            while not stream.ended.done():
                stream.write(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
                await asyncio.wait([stream.ended], timeout=_THINK_SECONDS)
            raise await stream.ended

        for step in (put, get, watch, renew):
            links = cycle([Link(member.address) for member in self._members_from(first)])
            self._world.loop.root.spawn(self._repeat(f"{step.__name__} at {first.name}", step, links))

    def _members_from(self, first: Member) -> list[Member]:
        members = self._world.members
        position = members.index(first)
        return members[position:] + members[:position]

    async def _repeat(self, name: str, step: Callable[[Any, Served], Awaitable[None]], targets: Iterator[Any]) -> None:
        """Repeat the step, and move to the next target after each failure."""
        world = self._world
        self._served[name] = [world.loop.time()]

        def served() -> None:
            self._served[name].append(world.loop.time())

        for target in targets:
            try:
                while True:
                    await step(target, served)
                    served()
                    await asyncio.sleep(_THINK_SECONDS * (0.5 + world.rng.random()))
            except (ClientError, KvError) as error:
                self.failures.append(f"{name}: {error!r}")
                world.note("fails", self.failures[-1])
                await asyncio.sleep(0.05)

"""Phases: runs workloads in a simulated world, from its first event to the verdict.

1. The workloads are set up, and then run while faults are injected.
2. The faults stop. In some seeds only a majority runs at first, which must accept writes by itself.
3. All members run. Every workload must finish, and pass its check.
4. The members must accept writes, agree on their state, and explain what the raw etcd client has seen.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, final

from kvstore.client import Client
from kvstore.rpc import make_channel
from kvstore.store.state.mvcc.hash import corrupt_key
from tests.kvstore.store.state.support import live_bytes, state_hash
from tests.sim.member.balancer import start_balancer
from tests.sim.member.clocks import check_times
from tests.sim.member.environment import Violation
from tests.sim.member.faults.nemesis import Fault, Nemesis
from tests.sim.member.member import Member
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.checks import check_run
from tests.sim.member.raw.membership import Membership
from tests.sim.member.restarts.workload import Restarts
from tests.sim.member.testbed import SimTestbed
from tests.sim.member.world import World, until
from tests.support.workloads.base import Workload, persistently

TIMEOUT_SECONDS: Final = 90.0  # the virtual seconds that each step without faults may take


@final
class Phases:
    def __init__(self, world: World, workloads: list[type[Workload]]) -> None:
        self._world = world
        self._testbed = SimTestbed(world, has_fixed_members=Membership not in workloads)
        self._workloads = {workload(self._testbed): self._testbed.new_process(workload.name) for workload in workloads}
        self._has_programs = not all(issubclass(workload, RawWorkload) for workload in workloads)
        world.expected_errors += [text for workload in workloads for text in workload.expected_errors]

    async def run(self, faults: list[Fault], seconds: float) -> None:
        world = self._world
        await self._finish("the set-up", self._set_up())
        running = self._each(lambda workload: workload.run())
        if any(isinstance(workload, Restarts) for workload in self._workloads):
            await running  # it causes its own faults, and each of its steps has a deadline
        else:
            nemesis = Nemesis(world, self._testbed)
            await nemesis.run(faults, seconds)
            self._testbed.is_stopping = True
            await self._finish("the recovery", self._recover(nemesis))
            await self._finish("the workloads", running)
        await self._finish("the checks", self._each(lambda workload: workload.check()))

        self._testbed.kill_programs()
        await self._finish("a write at each voter", self._write_at(world.members))
        await self._finish("the members' requests", until(lambda: not any(map(_waiting, world.members))))
        await self._finish("the replication", self._compare_members())

    def _each(self, step: Callable[[Workload], Awaitable[None]]) -> Awaitable[object]:
        return asyncio.gather(*(process.spawn(step(workload)) for workload, process in self._workloads.items()))

    async def _finish(self, what: str, work: Awaitable[object]) -> None:
        self._world.note("phase", what)
        done, _ = await asyncio.wait([asyncio.ensure_future(work)], timeout=TIMEOUT_SECONDS)
        if not done:
            lines = [f"{workload.name} awaits {workload.awaited}" for workload in self._workloads if workload.awaited]
            for member in self._world.members:
                lines.append(f"{member.name} {member.server.replica.status() if member.serves else 'is down'}")
            lines += self._testbed.waiting_lines()
            raise Violation("\n".join([f"{what} did not finish within {TIMEOUT_SECONDS:.0f} s without faults", *lines]))
        done.pop().result()

    async def _set_up(self) -> None:
        """The raw client needs no preparation, so by itself it also meets faults in a cluster that is still forming."""
        world = self._world
        for member in world.members:
            member.start()
        if self._has_programs:
            start_balancer(world)
            await until(lambda: all(member.is_published for member in world.members))
            if "users" in world.options.kinds:
                async with Client([member.address for member in world.members], timeout=TIMEOUT_SECONDS) as client:
                    await self._testbed.add_users(client, [workload.name for workload in self._workloads])
        await self._each(lambda workload: workload.set_up())
        if "pruning" in world.options.kinds:
            await persistently(lambda: self._testbed.root.set_history_retention(0))

    async def _recover(self, nemesis: Nemesis) -> None:
        world = self._world
        if self._testbed.has_fixed_members and not self._testbed.is_gentle and world.rng.chance(0.3):
            minority = world.rng.sample(world.members, len(world.members) // 2)
            for member in minority:
                member.note("crash", "until the others have recovered")
                if member.process is not None:
                    member.kill(power=world.rng.chance(0.5))
            await self._write_at([member for member in world.members if member not in minority])
            for member in minority:
                world.restart(member)
        await nemesis.finished()

    async def _write_at(self, members: list[Member]) -> None:
        await until(lambda: all(member.is_published for member in members))
        for member in members:
            settings = self._testbed.login("root") | {"make_channel": make_channel}
            async with Client(member.address, **settings) as client:

                async def write(member: Member = member, client: Client = client) -> None:
                    if not (member.serves and member.server.peers.is_learner):
                        await client.put("probe")

                await persistently(write)

    async def _compare_members(self) -> None:
        world = self._world
        if "pruning" in world.options.kinds and not self._has_programs:  # a subscription may hold history back
            await until(lambda: all(map(_has_pruned, world.members)))
        await until(self._are_level)
        stores = {member.name: member.server.store for member in world.members}
        if len(set(map(state_hash, stores.values()))) > 1:
            world.complain("the members' states differ at the same index")
        for name, store in stores.items():
            if store.live.keys != live_bytes(store):
                world.complain(f"{name} counts {store.live.keys} live bytes, its rows have {live_bytes(store)}")
        if world.options.wrong_clock:
            world.complain(*check_times(world.log, world.applied_at, world.jumped))
        if world.history.operations:
            await check_run(world)
        for name, store in stores.items():
            with store.view() as view:
                if await corrupt_key(view) is not None:
                    world.complain(f"the rows of {name} contradict each other")

    def _are_level(self) -> bool:
        """Return whether all members have applied their whole logs, and have pruned equally far."""
        servers = [member.server for member in self._world.members]
        indexes = {
            index for server in servers for index in (server.store.applied_index, server.replica.status().last_index)
        }
        return len(indexes) == len({server.store.first_prunable_revision for server in servers}) == 1


def _has_pruned(member: Member) -> bool:
    return max(member.server.store.first_prunable_revision, 1) >= member.server.store.compact_revision


def _waiting(member: Member) -> int:
    """A member must drop a request at its own deadline, even if the client is gone."""
    return member.server.replica.waiting_requests + member.server.replica.reads._caller_count

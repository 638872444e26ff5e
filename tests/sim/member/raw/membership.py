"""A simulated operator who adds, promotes and removes members during the rest of the workload.

If the outcome of an addition is unknown, the new member is started anyway. The addition may need the new member in
order to commit, and if nothing was added, the cluster refuses the member.

A removed member must exit by itself, when it applies its removal or when the others refuse it. A member that is started
with --join must be admitted once the faults have stopped.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, final

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import SetVotersRequest
from raft.testing.loop import SECOND
from tests.sim.member.faults.directed import bad_moment
from tests.sim.member.faults.members import stop
from tests.sim.member.member import Member
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import Client
from tests.sim.member.world import World, until
from tests.support.consistency.history import Outcome

MEMBERS_MAX: Final = 6
TIMEOUT: Final = 9.0  # seconds; longer than a member's own request timeout


class Membership(RawWorkload):
    name = "membership"
    excludes = RawWorkload.excludes | {"gentle", "wrong_clock"}  # fewer than three voters cannot outvote a clock

    async def set_up(self) -> None:
        await until(lambda: all(member.is_published for member in self.world.members))
        await asyncio.sleep(5.5)  # as in etcd, additions are refused until the members have been connected for 5 s

    async def run(self) -> None:
        world = self.world
        operator = Operator(world)
        changes = self.rng.choice([[operator.run]] * 2 + [[self._want_voters], [operator.run, self._want_voters]])
        settings = world.options.settings
        if settings["vote_after"] and settings["replace_after"] and len(world.members) > 2 and self.rng.chance(0.5):
            changes = [operator.replace_machine]
        await asyncio.gather(Client(world, 901).run(), *(change() for change in changes))
        await operator.settle()
        await until(lambda: all(member.process is None for member in world.leaving))

    async def _want_voters(self) -> None:
        """Set the desired number of voters, retrying until acknowledged. Often a follower is crashed just before."""
        world = self.world
        request = SetVotersRequest(voters=self.rng.choice([1, world.options.members // 2 + 1])).SerializeToString()
        await world.wait(7 * self.rng.random())
        lost = self.rng.choice(world.members)
        if lost.process is not None and not lost.leads and len(world.members) > 2 and not world.calm:
            lost.note("crash", "for a long time")
            lost.kill(power=False)
            world.later(6 * SECOND, world.restart, lost)
        while not world.calm:
            with suppress(KvError):
                await self.rng.choice(world.members).link.call("/kvstore.v1.Peers/SetVoters", request, 3.0)
                return
            await asyncio.sleep(0.1)


@final
class Operator:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.options.stream("operator")
        self._client = Client(world, 900)
        self._number = world.options.members
        self._added: set[int] = set()  # IDs of members whose addition was acknowledged
        self._removed: set[int] = set()

    async def run(self) -> None:
        world = self._world
        if world.options.settings["vote_after"]:  # add a learner early, because few additions succeed among faults
            await self._list()
            await self._add(learner=True)
        while not world.calm:
            await world.wait(self._rng.exponential(3 * SECOND) / SECOND)
            if not world.calm:
                await self._one()

    async def replace_machine(self) -> None:
        """Lose a voter until the faults are over, and add a learner. Then restart members, as an upgrade does."""
        world = self._world
        await self._add(learner=True)
        lost = self._rng.choice(world.members[: world.options.members])
        if lost.process is not None and not world.calm:
            lost.note("crash", "until the faults are over")
            lost.kill(power=False)
        await world.wait(self._rng.choice([1, 3, 12, 12]))
        while not world.calm:
            await stop(world, self._rng)
            await world.wait(3)

    async def _one(self) -> None:
        rng = self._rng
        listed = await self._list()
        if listed is None:
            return
        learners = [one for one in listed if one.isLearner]
        voters = [one for one in listed if not one.isLearner]
        if learners and rng.chance(0.3):
            await self._remove_and_promote(learners[0])
        elif learners and rng.chance(0.7):
            await self._ask("promote", pb.MemberPromoteRequest(ID=learners[0].ID), pb.MemberPromoteResponse)
        elif len(listed) < MEMBERS_MAX and (len(voters) <= 3 or rng.chance(0.5)):
            await self._add(learner=rng.chance(0.5))
        elif len(voters) > 1:
            await self._remove(rng.choice(listed))

    async def _remove_and_promote(self, learner: pb.Member) -> None:
        """Ask the leader to remove and to promote the learner at the same time (S-99).

        The removal has a short timeout, which may expire when the removal is already in the log.
        """
        world = self._world
        leader = next((one for one in world.members if one.leads), None)
        for member in world.members:
            if member is not leader and not world.calm:  # slow disks delay the commit, but not a read barrier
                member.slow_until = max(member.slow_until, world.loop.now + world.options.election_timeout // 2)
        patience = self._rng.log_uniform(3, 8) * world.options.network_delay / 1e6
        promotion = pb.MemberPromoteRequest(ID=learner.ID)
        await asyncio.gather(
            self._remove(learner, leader, patience), self._ask("promote", promotion, pb.MemberPromoteResponse, leader)
        )

    async def _ask(
        self, kind: str, request: Any, answer: type[Any], member: Member | None = None, timeout: float = TIMEOUT
    ) -> Any:
        """Send the Cluster RPC named by `kind`, such as MemberAdd for "add". Return the response and the outcome."""
        asked = self._client.ask(kind, member or self._rng.choice(self._world.members), request)
        asked.stale = True  # exempt from the check of revision order, since these responses carry no revision
        response = await self._client.finish(
            asked, f"Member{kind.capitalize()}", answer, service="Cluster", timeout=timeout
        )
        if response is not None:
            self._world.mark(f"member_{kind}")
        return response, asked.outcome

    async def _list(self) -> list[pb.Member] | None:
        response, _ = await self._ask("list", pb.MemberListRequest(linearizable=True), pb.MemberListResponse)
        if response is None:
            return None
        return list(response.members)

    async def _add(self, *, learner: bool) -> None:
        self._number += 1
        member = self._world.make_member(self._number, joins=self._world.members)
        if learner and self._rng.chance(0.4):
            through = self._rng.sample(self._world.members, min(2, len(self._world.members)))
            member.config = replace(member.config, join=tuple(one.url for one in through), learner_forwards=True)
            self._world.join(member)
            return
        request = pb.MemberAddRequest(peerURLs=[member.url], isLearner=learner)
        response, outcome = await self._ask("add", request, pb.MemberAddResponse)
        if outcome is not Outcome.FAILED:
            member.id = response.member.ID if response is not None else 0
            self._world.join(member)
            if response is not None:
                self._added.add(member.id)
            if response is not None and learner and self._world.options.settings["vote_after"]:
                await bad_moment(self._world, self._rng, member)

    async def _remove(self, victim: pb.Member, via: Member | None = None, timeout: float = TIMEOUT) -> None:
        self._world.removing.add(victim.ID)
        request = pb.MemberRemoveRequest(ID=victim.ID)
        _, outcome = await self._ask("remove", request, pb.MemberRemoveResponse, via, timeout)
        if outcome is Outcome.FAILED:
            self._world.removing.discard(victim.ID)
        elif outcome is Outcome.OK:
            self._removed.add(victim.ID)

    async def settle(self) -> None:
        """After the last change, check the member list. Remove from the world any member that is not listed."""
        world = self._world
        await asyncio.sleep((world.tcp.last_arrival - world.loop.now) / SECOND + 1)  # a change may be held up
        while any(map(self._may_join, world.members)):
            await asyncio.sleep(0.1)
        listed = None
        while listed is None:
            listed = await self._list()
            await asyncio.sleep(0.1)
        ids = {one.ID for one in listed}
        self._check_acknowledged(ids)
        for member in list(world.members):
            if member.id not in ids:
                world.members.remove(member)
                member.note("removed")
                if member.id:
                    world.leaving.append(member)
                elif member.process is not None:
                    member.kill(power=False)  # the cluster never admitted this member

    def _check_acknowledged(self, listed: set[int]) -> None:
        world = self._world
        servers = [member.server for member in world.members if member.server is not None]
        gone = {one for server in servers for one in server.replica.cluster.removed()}
        joined = {member.id for member in world.by_name.values() if member.id and member.config.join}
        for lost in sorted(((self._added | joined) - listed - gone) | (self._removed & listed)):
            world.complain(f"the addition or removal of {world.name_of(lost)} was acknowledged, but not made")
        for server in servers:
            if returned := set(server.replica.cluster.removed()) & set(server.replica.status().configuration.members()):
                world.complain(f"the removed members {sorted(returned)} are in Raft's configuration")

    def _may_join(self, member: Member) -> bool:
        """Return whether the member has yet to join, and one of its --join addresses still belongs to a member."""
        return not member.id and any(one.id and one.url in member.config.join for one in self._world.members)

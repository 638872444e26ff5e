"""Cluster: the actions of an operator who starts and stops the members, and waits for what the manual promises."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import fields, replace
from functools import cache
from typing import Any, Final, final

from google.protobuf.message import Message

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import SetVotersRequest
from kvstore.settings.config import resolve
from kvstore.store.state.mvcc.store import StoreCorrupt
from raft.testing.loop import SECOND
from tests.sim.member.environment import Violation
from tests.sim.member.member import Member
from tests.sim.member.restarts.votes import Votes
from tests.sim.member.world import World

SERVE_SECONDS: Final = 12.0  # enough for a start and a few elections
STOP_SECONDS: Final = 30.0  # the deployments kill a member after this time
_POLL_SECONDS: Final = 0.1


@cache
def _settings_of(flag: str, value: str) -> dict[str, Any]:
    """Return the fields of ServerConfig that a flag changes. A flag may differ from its default by being given."""
    without = resolve({}, {})
    given = resolve({flag: value}, {})
    names = [field.name for field in fields(given)]
    return {name: getattr(given, name) for name in names if getattr(given, name) != getattr(without, name)}


@final
class Cluster:
    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.options.stream("restarts")
        self.votes = Votes(world)
        self.may_refuse_start = False  # the members' data differs, and so a member may refuse to serve

    def configure(self, member: Member, vote_after: str | None) -> None:
        """Call this before a member's first start. From then on, only the operator starts it."""
        if vote_after is not None:
            member.config = replace(member.config, **_settings_of("vote-after", vote_after))
        self.votes.vote_after[member] = vote_after
        self.votes.note_start(member)
        member.on_end = self._ended
        member.note("is configured", f"vote-after={vote_after}")

    def _ended(self, member: Member, how: str, error: BaseException | None) -> None:
        member.note(how, "" if error is None else repr(error).replace(str(self.world.path), ""))
        self.votes.note_exit(member)
        if error is None:
            return
        member.kill(power=False)
        if self.may_refuse_start and isinstance(error, StoreCorrupt):
            self.world.mark("start_refused")
        else:
            self.world.complain(f"{member.name} has exited without a cause\n{error!r}")

    # Waiting

    async def within(self, seconds: float, condition: Callable[[], object]) -> bool:
        deadline = self.world.loop.now + seconds * SECOND
        while not condition():
            if self.world.loop.now > deadline:
                return False
            await asyncio.sleep(_POLL_SECONDS)
        return True

    async def expect(self, seconds: float, condition: Callable[[], object], violation: str) -> None:
        if not await self.within(seconds, condition):
            raise self.violation(f"{violation} within {seconds:.0f} s")

    def violation(self, sentence: str) -> Violation:
        lines = [sentence]
        for member in self.world.members:
            role = "voter" if member in self.votes.voters else "learner"
            state = "is down" if member.process is None else "runs"
            if ailment := self.votes.ailments.get(member):
                state += f" while {ailment.description}"
            lines.append(f"{member.name}, a {role} with vote-after={self.votes.vote_after[member]}, {state}")
        return Violation("\n".join(lines))

    async def settle(self) -> None:
        """Wait until the members that are well serve, and have applied all that is committed now."""
        index = max(self.world.log)

        def is_current(member: Member) -> bool:
            return member.is_published and member.server.store.applied_index >= index

        seconds = 200 if self.world.network.rates else 30  # a leader serves one copy at a time
        await self.expect(seconds, lambda: all(map(is_current, self.well())), "the healthy members have not caught up")

    def well(self) -> list[Member]:
        return [member for member in self.world.members if self.votes.is_well(member)]

    def leader(self) -> Member | None:
        return next((member for member in self.well() if member.leads), None)

    # Calls

    async def call(self, method: str, request: Message, violation: str = "") -> bytes:
        """Repeat a call at the members that are well, until one of them responds."""
        deadline = self.world.loop.now + SERVE_SECONDS * SECOND
        failure = "no member runs"
        while self.world.loop.now < deadline:
            for member in self.rng.sample(self.well(), len(self.well())):
                try:
                    if member.serves:
                        return await member.link.call(method, request.SerializeToString(), 1.0)
                except KvError as error:
                    failure = f"{member.name}: {error.message}"
            await asyncio.sleep(_POLL_SECONDS)
        violation = violation or f"a cluster with a healthy quorum does not serve {method}"
        raise self.violation(f"{violation}\nthe last error in {SERVE_SECONDS:g} s was {failure}")

    async def put(self, key: bytes, value: bytes = b"", violation: str = "") -> None:
        await self.call("/etcdserverpb.KV/Put", pb.PutRequest(key=b"restarts/" + key, value=value), violation)

    async def delete(self, key: bytes) -> None:
        request = pb.DeleteRangeRequest(key=b"restarts/" + key, range_end=b"restarts/" + key + b"\xff")
        await self.call("/etcdserverpb.KV/DeleteRange", request)

    async def keep_writing(self) -> None:
        request = pb.PutRequest(key=b"restarts/load").SerializeToString()
        while True:
            with suppress(KvError):
                await self.rng.choice(self.world.members).link.call("/etcdserverpb.KV/Put", request, 1.0)
            await asyncio.sleep(self.rng.random())

    async def want_voters(self, count: int) -> None:
        self.world.note("voters wanted", str(count))
        await self.call("/kvstore.v1.Peers/SetVoters", SetVotersRequest(voters=count))

    # Processes

    async def join(self, vote_after: str | None, settings: Mapping[str, object]) -> Member:
        """Add a learner. Without `vote_after`, it is added as in etcd, since --join implies that flag."""
        world = self.world
        member = world.make_member(len(world.members) + 1, joins=world.members)
        if vote_after is None:
            await self.call(
                "/etcdserverpb.Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=[member.url], isLearner=True)
            )
        else:
            member.config = replace(member.config, join=tuple(one.url for one in world.members), learner_forwards=True)
        member.config = replace(member.config, **settings)
        self.configure(member, vote_after)
        world.join(member)
        await self.expect(30, lambda: member.is_published, f"{member.name} has not joined a healthy cluster")
        return member

    def start(self, *members: Member) -> None:
        for member in members:
            if member.process is None:
                member.start()
                self.votes.note_start(member)

    def crash(self, *members: Member) -> None:
        for member in members:
            if member.process is not None:
                member.note("crash")
                member.kill(power=False)
                self.votes.note_exit(member)

    async def stop(self, member: Member) -> None:
        member.note("SIGTERM")
        self.votes.stopping.append(member)
        member.stop()
        await self.expect(STOP_SECONDS, lambda: member.process is None, f"{member.name} has not stopped")

    async def restart(self, member: Member) -> None:
        """Restart a member with SIGTERM, and check that this costs no more than the manual says."""
        votes = self.votes
        await self.settle()
        staying = [voter for voter in votes.voters if voter is not member and votes.is_well(voter)]
        standbys = [standby for standby in votes.standbys() if standby is not member]
        keeps_quorum = len(staying) + len(standbys) >= votes.quorum

        await self.stop(member)
        if keeps_quorum:
            names = ", ".join(one.name for one in staying + standbys)
            await self.put(
                b"probe", violation=f"a clean stop of {member.name} has cost the quorum, which {names} could keep"
            )
        await asyncio.sleep(self.rng.choice([0, 0, 1, 3]))
        self.start(member)
        await self.put(b"probe", violation=f"the cluster does not serve, although {member.name} is back from a restart")
        await self.settle()
        votes.stopping.remove(member)

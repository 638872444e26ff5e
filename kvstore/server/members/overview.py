"""The overview for `kvctl peers`: the queried member collects the status and connectivity of all members.

It needs neither a leader nor a quorum, since it is most useful when there is none. A member that cannot be reached
directly is queried through a member that reaches it, so all members give the same picture of a broken network.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

import structlog

from kvstore.errors import Code
from kvstore.pb.peer_pb2 import Link, LookRequest, NextStep, PeerStatus, ShippingStatus, Standing
from kvstore.server.members.autopilot_loop import AutopilotLoop
from kvstore.server.members.leader_calls import LOOK, LeaderCalls, query
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.version import VERSION

log = structlog.get_logger(__name__)

RESPONSE_SECONDS: Final = 1.0


@final
class Overview:
    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        autopilot: AutopilotLoop,
        shipping: Callable[[], ShippingStatus | None],
    ) -> None:
        self._shipping = shipping
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._autopilot = autopilot
        calls.methods[LOOK] = self.answer

    async def look(self) -> list[PeerStatus]:
        """Return the status of all members, sorted by id."""
        members = self._peers.listed()
        found = await asyncio.gather(*[self._ask(member.id) for member in members])
        reached = [standing for _, standing in found if standing is not None]
        found = [
            (answers, standing) if answers else await self._ask_through(member.id, reached)
            for member, (answers, standing) in zip(members, found, strict=True)
        ]
        standings = sorted([standing for _, standing in found if standing is not None], key=lambda one: one.term)
        newest = max([one.applied for one in standings], default=0)
        # `standings` is sorted by term, so the newest leader's autopilot plans override those of older leaders.
        steps = {step.member: step.text for one in standings for step in one.next}
        return [
            PeerStatus(
                member=member.message(),
                answers=answers,
                standing=standing,
                lag=newest - standing.applied if standing is not None else 0,
                next=steps.get(member.id, ""),
            )
            for member, (answers, standing) in zip(members, found, strict=True)
        ]

    async def _ask_through(self, member: int, others: list[Standing]) -> tuple[bool, Standing | None]:
        """Query an unreachable member through another member that reaches it. Returns the same as `_ask`."""
        request = LookRequest(about=member).SerializeToString()
        for other in others:
            if other.member and any(link.answers for link in other.links if link.member == member):
                found = await query(self._calls.ask, other.member, LOOK, request, RESPONSE_SECONDS, Standing)
                if isinstance(found, Standing):
                    return True, found
                peer = self._peers.name_of(other.member)
                log.debug("could not query a member through a peer", peer=peer, reason=str(found))
        return False, None

    async def _ask(self, member: int) -> tuple[bool, Standing | None]:
        """Return whether a member is reachable, and its status if it reports one."""
        if member == self._replica.member_id:
            return True, self._standing()
        found = await query(self._calls.ask, member, LOOK, b"", RESPONSE_SECONDS, Standing)
        if isinstance(found, Standing):
            return True, found
        log.debug("could not query a member's status", peer=self._peers.name_of(member), reason=str(found))
        return found.code is Code.UNIMPLEMENTED, None  # an older release is reachable, but lacks this RPC

    async def answer(self, request: bytes) -> bytes:
        """Serve the RPC Look."""
        about = LookRequest.FromString(request).about
        if about in (0, self._replica.member_id):
            return self._standing().SerializeToString()
        return await self._calls.ask(about, LOOK, LookRequest().SerializeToString(), RESPONSE_SECONDS / 2)

    def _standing(self) -> Standing:
        replica = self._replica
        now = replica.now()
        return Standing(
            member=replica.member_id,
            version=VERSION,
            zone=replica.config.zone,
            term=replica.node.term,
            leader=replica.leader_id,
            applied=replica.store.applied_index,
            links=[
                Link(member=one, answers=answers, since_ms=round((now - since) * 1000))
                for one, answers, since in self._peers.links()
            ],
            next=[NextStep(member=plan.member, text=plan.text) for plan in self._autopilot.plans],
            shipping=self._shipping(),
            unfit=replica.node.fitness.problem,
        )

"""The overview for `kvctl peers`: the queried member collects the status and connectivity of all members.

It needs neither a leader nor a quorum, since it is most useful when there is none. A member that cannot be reached
directly is queried through a member that reaches it, so all members give the same picture of a broken network.

A `Standing` is one member's report: its term, its applied index, its connections, and on a leader the autopilot's
plans.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final, final

import structlog

from kvstore.pb.peer_pb2 import Link, LookRequest, NextStep, Overload, PeerStatus, ShippingStatus, Standing
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.autopilot.loop import AutopilotLoop
from kvstore.store.levels.floor import Floor
from kvstore.store.membership.leader_calls import LOOK, LeaderCalls, query
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import ISOLATED, isolated_members
from kvstore.store.state.cluster.members import MemberRecord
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
        floor: Floor,
        shipping: Callable[[], ShippingStatus | None],
        waiting_room: WaitingRoom,
    ) -> None:
        self._waiting_room = waiting_room
        self._shipping = shipping
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._autopilot = autopilot
        self._floor = floor
        calls.methods[LOOK] = self.answer

    async def look(self) -> list[PeerStatus]:
        """Return the status of all members, sorted by id."""
        members = self._peers.listed() if self._replica.leader_id else self._peers.known()
        standings = await self._collect([member.id for member in members])
        if not any(standing.leader == member for member, standing in standings.items()):
            members = _with_newest_roles(members, list(standings.values()))
        highest_applied = max([standing.applied for standing in standings.values()], default=0)

        # The newest leader comes last, so its autopilot's plans override those of older leaders.
        next_steps = {}
        for standing in sorted(standings.values(), key=lambda standing: standing.term):
            for step in standing.next:
                next_steps[step.member] = step.text

        statuses = []
        for member in members:
            status = PeerStatus(member=member.message(), next=next_steps.get(member.id, ""))
            if member.id in standings:
                status.answers = True
                status.standing.CopyFrom(standings[member.id])
                status.lag = highest_applied - status.standing.applied
            statuses.append(status)
        return statuses

    async def _collect(self, members: list[int]) -> dict[int, Standing]:
        """Return the status of each member that responds, directly or through another member."""
        responses = await asyncio.gather(*[self._query(member) for member in members])
        relays = [response for response in responses if response is not None]

        standings = {}
        for member, response in zip(members, responses, strict=True):
            standing = response or await self._query_through(member, relays)
            if standing is not None:
                standings[member] = standing
        return standings

    async def _query_through(self, member: int, relays: list[Standing]) -> Standing | None:
        """Query an unreachable member through another member that reaches it."""
        request = LookRequest(about=member).SerializeToString()
        for relay in relays:
            connected = [link.member for link in relay.links if link.answers]
            if member not in connected:
                continue
            response = await query(self._calls.ask, relay.member, LOOK, request, RESPONSE_SECONDS, Standing)
            if isinstance(response, Standing):
                return response
            peer = self._peers.name_of(relay.member)
            log.debug("could not query a member through a peer", peer=peer, reason=str(response))
        return None

    async def _query(self, member: int) -> Standing | None:
        """Return a member's status, or None if it does not respond."""
        if member == self._replica.member_id:
            return self._standing()
        response = await query(self._calls.ask, member, LOOK, b"", RESPONSE_SECONDS, Standing)
        if isinstance(response, Standing):
            return response
        log.debug("could not query a member's status", peer=self._peers.name_of(member), reason=str(response))
        return None

    async def answer(self, request: bytes) -> bytes:
        """Serve the RPC Look."""
        subject = LookRequest.FromString(request).about
        if subject in (0, self._replica.member_id):  # a request that names no member is about this one
            return self._standing().SerializeToString()
        # Relay the query. The shorter timeout leaves time to respond before the caller gives up.
        return await self._calls.ask(subject, LOOK, LookRequest().SerializeToString(), RESPONSE_SECONDS / 2)

    def _standing(self) -> Standing:
        replica = self._replica
        now = replica.now()
        source = self._waiting_room.overloaded_by
        raft = replica.node.status()
        is_isolated = replica.member_id in isolated_members(replica.store)
        return Standing(
            member=replica.member_id,
            version=VERSION,
            zone=replica.config.zone,
            term=replica.node.term,
            leader=replica.leader_id,
            applied=replica.store.applied_index,
            links=[
                Link(member=peer, answers=is_connected, since_ms=round((now - since) * 1000))
                for peer, is_connected, since in self._peers.links()
            ],
            next=[NextStep(member=plan.member, text=plan.text) for plan in self._autopilot.plans],
            shipping=self._shipping(),
            unfit=ISOLATED if is_isolated else replica.node.fitness.problem or self._floor.problem,
            overload=None if source is None else Overload(**source._asdict()),
            last_term=raft.last_term,
            last_index=raft.last_index,
            voters=sorted({*raft.configuration.voters, *raft.configuration.voters_outgoing}),
            is_promoted_by_hand=not self._peers.vote_after,
        )


def _with_newest_roles(members: list[MemberRecord], standings: list[Standing]) -> list[MemberRecord]:
    """Return the members with the roles that count in an election, which are those of the most advanced log.

    Votes may have moved while this member was down, and without a leader it cannot learn that from the log.
    """
    newest = max(standings, key=lambda standing: (standing.last_term, standing.last_index), default=Standing())
    if not newest.voters:
        return members
    return [replace(member, is_learner=member.id not in newest.voters) for member in members]

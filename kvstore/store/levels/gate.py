"""The feature gate: whether all members support the newest feature level, so that the cluster may move to it.

A member exits on a log entry that it does not understand. The replicated *feature level* (state/cluster/features.py)
records what all members understand. An upgraded cluster keeps its level, and can be rolled back, until an operator
raises it. A member with --hold-feature-level forbids that.

Another request may raise the level during any `await`, which is why the level is tested again after each.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.audit_log.record import recording
from kvstore.common import levels
from kvstore.errors import CANNOT_USE, NO_LEADER, Code, KvError
from kvstore.store.background import is_set_within
from kvstore.store.levels.floor import Floor
from kvstore.store.levels.level_request import level_request
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import objection, query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

CHECK_SECONDS: Final = 60.0  # how often a leader at an older level checks whether the level could be raised
REMINDER_SECONDS: Final = 3600.0


@final
class FeatureGate:
    def __init__(
        self, replica: Replica, calls: LeaderCalls, peers: Peers, floor: Floor, published: asyncio.Event
    ) -> None:
        """published: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._floor = floor
        self._published = published

    @property
    def _has_newest_level(self) -> bool:
        return self._replica.store.feature_level >= levels.NEWEST

    async def catch_up(self) -> None:
        """Wait until this member has caught up after its start, so that it knows the feature level. Raises KvError."""
        if self._floor.problem:
            raise self._floor.refusal()
        if not await is_set_within(self._published, self._replica.config.request_timeout):
            raise NO_LEADER.fresh()

    async def raise_level(self, user: str) -> None:
        """Move the cluster to the newest level. The caller has checked that `user` may do so. Raises KvError."""
        await self.check_raising()
        if not self._has_newest_level:  # another request may have raised it meanwhile
            caller = {"user": user} if user else {}
            with recording("RaiseFeatureLevel", request={"level": levels.NEWEST}, **caller):
                await self._replica.propose_one(Op.FEATURE_LEVEL, level_request(self._replica, levels.NEWEST))
            log.info("raised the feature level", feature_level=levels.NEWEST, user=user)

    async def check_raising(self) -> None:
        """Fail with KvError unless the cluster has the newest level or may move to it.

        The result is never cached, because a member may be rolled back as long as the level has not been raised.
        """
        await self.catch_up()
        if self._has_newest_level:
            return
        own_id = self._replica.member_id
        others = [member.id for member in self._peers.table() if member.id != own_id]
        views = {own_id: self._peers.view()} | await query_members(self._calls, self._peers, others)
        if self._has_newest_level:
            return

        for member in self._peers.table():  # read again, since a member that was added meanwhile may be older too
            view = views.get(member.id)
            if reason := objection(view, levels.NEWEST):
                # UNAVAILABLE makes clients retry, since the member may still be starting.
                code = Code.UNAVAILABLE if view is None else Code.FAILED_PRECONDITION
                name = self._peers.name_of(member.id)
                raise KvError(code, f"{CANNOT_USE}feature level {levels.NEWEST} yet: member {name} {reason}")

    async def remind_to_raise_level(self) -> None:
        """While this member leads, remind the operator to raise the level once all members have been upgraded."""
        while not self._has_newest_level:
            await asyncio.sleep(CHECK_SECONDS)
            if self._replica.leads and await self._could_raise_level():
                log.warning(
                    "all members are upgraded, but the newest features and protections are off; "
                    "run `kvctl feature-level --raise` once you no longer need to roll back",
                    feature_level=self._replica.store.feature_level,
                )
                await asyncio.sleep(REMINDER_SECONDS)

    async def _could_raise_level(self) -> bool:
        try:
            await self.check_raising()
        except KvError:
            return False
        return not self._has_newest_level

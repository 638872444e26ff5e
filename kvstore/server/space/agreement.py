"""Agrees on the cluster's limits. A member's own settings may refuse a request, but only these limits delete data.

They are recorded in the replicated state (state/cluster/limits.py), and a member with a more generous setting raises
them. A cluster has no record while it is new or below feature level 9, or after it has restored an older backup. Its
limits are then the most generous settings of its present members, once all of those are known.
"""

import asyncio
from typing import final

from kvstore.auth.table import MEMBER
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.pb.quota_pb2 import ClusterLimits, QuotaCommand
from kvstore.server.members.leader_calls import LeaderCalls
from kvstore.server.members.member_views import query_members
from kvstore.server.members.own_limits import limits_of
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.server.space.runner import Job
from kvstore.state.cluster.limits import most_generous
from kvstore.state.command import Op


@final
class LimitAgreement:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, published: asyncio.Event) -> None:
        """published: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._published = published
        self._reported: dict[int, ClusterLimits] = {}  # the other members' settings, while there is no record
        self._has_fitted = False  # whether the store has been within the members' quota since this member started
        self.job = Job("agree on the cluster's limits", self._agree, idle_seconds=2)

    def agreed(self) -> ClusterLimits | None:
        """Return the cluster's limits, or None if they are not known, in which case they delete nothing."""
        if not self._published.is_set():
            return None
        recorded = self._recorded()
        if recorded is not None:
            return most_generous([recorded, limits_of(self._replica.config)])

        limits = self._of_all_members(self._reported)
        if limits is None:
            return None
        # A store that already exceeds the quota was filled under a larger one, of which there is no record.
        store = self._replica.store
        if not limits.reclaims or store.live.keys + store.task_bytes <= limits.quota_bytes:
            self._has_fitted = True
        return limits if self._has_fitted else None

    async def lowering_command(self) -> QuotaCommand:
        """Return the command that replaces the limits by the present members' settings. Raises KvError."""
        reported = await self._query(self._others())
        limits = self._of_all_members(reported)
        if limits is None:
            names = ", ".join(self._peers.name_of(member) for member in self._others() if member not in reported)
            reason = f"kvstore: the settings of {names} are unknown; start, upgrade or remove each such member"
            raise KvError(Code.FAILED_PRECONDITION, reason)
        return QuotaCommand(limits=limits, may_lower_limits=True)

    async def _agree(self) -> None:
        await self._published.wait()
        replica = self._replica
        if self._recorded() is None:
            # The leader deletes, so it follows every change. The others learn the settings once, to be able to succeed
            # a leader that no longer responds.
            members = [member for member in self._others() if replica.leads or member not in self._reported]
            self._reported |= await self._query(members)

        limits = self.agreed()
        recorded = self._recorded()
        if limits is None or limits == recorded or replica.store.feature_level < schema.LEVEL_AGREED_LIMITS:
            return
        if recorded is not None or replica.leads:
            command = QuotaCommand(limits=limits)
            await replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    def _recorded(self) -> ClusterLimits | None:
        row = self._replica.store.get(schema.LIMITS)
        return None if row is None else ClusterLimits.FromString(row)

    def _others(self) -> list[int]:
        """Return the other members, except those that have never started."""
        started = [
            member.id for member in self._peers.table() if member.instance or self._peers.is_connected(member.id)
        ]
        return [member for member in started if member != self._replica.member_id]

    async def _query(self, members: list[int]) -> dict[int, ClusterLimits]:
        """Return the settings of those members that report them, which releases up to 0.4 do not."""
        views = await query_members(self._calls, self._peers, members)
        return {member: view.limits for member, view in views.items() if view is not None and view.HasField("limits")}

    def _of_all_members(self, reported: dict[int, ClusterLimits]) -> ClusterLimits | None:
        others = self._others()
        if not all(member in reported for member in others):
            return None
        return most_generous([limits_of(self._replica.config), *(reported[member] for member in others)])

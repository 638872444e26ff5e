"""Agrees on the cluster's limits. A member's own settings may refuse a request, but only these limits delete data.

They are recorded in the replicated state (state/cluster/limits.py), and a voter with a more generous setting raises
them. The first record is the leader's settings, unless those could delete what a restored backup has brought.
"""

import asyncio
from typing import final

import structlog

from kvstore.auth.table import MEMBER
from kvstore.errors import Code, KvError
from kvstore.pb.quota_pb2 import ClusterLimits, QuotaCommand
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.own_limits import limits_of
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.space.fullness import HIGH_SHARE, is_compaction_enough
from kvstore.store.space.runner import SpaceJob
from kvstore.store.state.cluster.limits import most_generous
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.retention import history_bytes

log = structlog.get_logger(__name__)


@final
class LimitAgreement:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, published: asyncio.Event) -> None:
        """published: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._published = published
        self._may_use_own_limits = False  # while there is no record; once True, it stays so
        self._has_warned = False
        self.job = SpaceJob("agree on the cluster's limits", self._agree, idle_seconds=2)

    def agreed(self) -> ClusterLimits | None:
        """Return the cluster's limits, or None if they are not known, in which case they delete nothing."""
        if not self._published.is_set():
            return None
        own = limits_of(self._replica.config)
        recorded = self._recorded()
        if recorded is not None:
            may_raise = own != recorded and self._is_voter
            return most_generous([recorded, own]) if may_raise else recorded
        if self._deletes_nothing(own):
            self._may_use_own_limits = True
        return own if self._may_use_own_limits else None

    async def lowering_command(self) -> QuotaCommand:
        """Return the command that replaces the limits by the present voters' settings. Raises KvError."""
        settings = [limits_of(self._replica.config)] if self._is_voter else []
        views = await query_members(self._calls, self._peers, self._other_voters())
        for member, view in views.items():
            if view is None:
                name = self._peers.name_of(member)
                reason = f"kvstore: the settings of {name} are unknown; start or remove that member"
                raise KvError(Code.FAILED_PRECONDITION, reason)
            settings.append(view.limits)
        return QuotaCommand(limits=most_generous(settings), may_lower_limits=True)

    async def _agree(self) -> None:
        await self._published.wait()
        limits = self.agreed()
        if limits is None:
            self._warn_once()
            return

        recorded = self._recorded()
        if limits == recorded:
            return
        if recorded is not None or self._replica.leads:
            command = QuotaCommand(limits=limits)
            await self._replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    def _warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "the cluster has no limits yet and reclaims no space, because this member's quota could delete data",
                what_to_do="raise quota-backend-bytes, or accept the deletion with `kvctl quota cluster --lower`",
            )

    @property
    def _is_voter(self) -> bool:
        own = self._peers.own
        return own is not None and not own.is_learner

    def _deletes_nothing(self, limits: ClusterLimits) -> bool:
        store = self._replica.store
        live_bytes = store.live.keys + store.task_bytes
        is_nearly_full = store.live.total + store.task_bytes + store.receipt_bytes >= HIGH_SHARE * limits.quota_bytes
        if limits.reclaims and is_nearly_full and not is_compaction_enough(live_bytes, limits.quota_bytes):
            return False
        # The quota is the default for the retention policy, and for the unread messages beyond a policy.
        own_size = 0 if store.history.budget.follows_quota else store.history.budget.bytes
        return history_bytes(store) <= own_size + limits.quota_bytes

    def _recorded(self) -> ClusterLimits | None:
        row = self._replica.store.get(schema.LIMITS)
        return None if row is None else ClusterLimits.FromString(row)

    def _other_voters(self) -> list[int]:
        """Return the other voters, except those that have never started."""
        started = [
            member.id for member in self._peers.voters() if member.instance or self._peers.is_connected(member.id)
        ]
        return [member for member in started if member != self._replica.member_id]

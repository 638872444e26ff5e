"""etcd's cluster version, which is the lowest etcd version of any member, and etcd's downgrade procedure.

Every 5 s, and after any relevant change, the leader queries all started members and proposes their lowest version.

Nothing is decided while a member is unreachable, because its version is unknown. During a downgrade the cluster version
changes to the target at once, so that older members can read what is written from then on. The downgrade is complete
when all members run the target version (as in etcd 3.6). Features that etcd lacks are gated in levels/.

A member does not start if the cluster version is above its own.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.common import levels
from kvstore.errors import CLUSTER_VERSION_UNAVAILABLE, NO_INFLIGHT_DOWNGRADE, KvError
from kvstore.pb.command_pb2 import ClusterVersion
from kvstore.pb.rpc_pb2 import DowngradeInfo, DowngradeRequest, DowngradeResponse
from kvstore.store.background import is_set_within
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.versions import Minor as MajorMinor
from kvstore.store.state.cluster.versions import (
    Versions,
    check_downgrade,
    downgrade_body,
    may_become,
    parse_minor,
    read_versions,
)
from kvstore.store.state.cluster.versions import long as format_version
from kvstore.store.state.command import Op
from kvstore.version import CLUSTER_VERSION, ETCD_VERSION

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.2  # the poll interval until the cluster has a version
OWN_VERSION: Final = parse_minor(ETCD_VERSION) or (0, 0)  # this build's (major, minor); the constant always parses


@final
class ClusterVersions:
    """Reports the cluster version, and on the leader keeps it up to date."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._changed = asyncio.Event()
        self.state: Versions  # `cluster` is None until it is decided, and `target` is None except in a downgrade
        self.refresh()

    def refresh(self) -> None:
        """Reread the version. Call it when the version or the members may have changed."""
        self.state = read_versions(self._replica.store.get)
        self._changed.set()

    def leader_changed(self) -> None:
        self._changed.set()

    @property
    def cluster(self) -> str:
        """`state.cluster` as text. Until it is decided, this is the likeliest version, since some clients parse it."""
        return CLUSTER_VERSION if self.state.cluster is None else format_version(self.state.cluster)

    @property
    def downgrade_info(self) -> DowngradeInfo:
        if self.state.target is None:
            return DowngradeInfo(enabled=False)
        return DowngradeInfo(enabled=True, targetVersion=format_version(self.state.target))

    # Downgrades

    async def downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        """Serve the Downgrade RPC, and return the response without its header. Raises KvError."""
        await self._replica.linearizable()
        try:
            return await self._check_and_propose_downgrade(request)
        except KvError as error:
            if error != NO_INFLIGHT_DOWNGRADE:
                raise
            # As in etcd 3.6, cancelling a downgrade that is already over succeeds.
            return DowngradeResponse.FromString(downgrade_body(self.state))

    async def _check_and_propose_downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        check_downgrade(self.state, request)
        if request.action == DowngradeRequest.VALIDATE:
            return DowngradeResponse.FromString(downgrade_body(self.state))
        if self.state.cluster is None:
            raise CLUSTER_VERSION_UNAVAILABLE.fresh()
        # The applier repeats the check, because another request may be applied first.
        result = await self._replica.propose_one(Op.DOWNGRADE, request.SerializeToString())
        log.info("downgrade", action=DowngradeRequest.DowngradeAction.Name(request.action), version=request.version)
        return DowngradeResponse.FromString(result.body)

    # Following the members' versions

    async def run(self) -> None:
        while True:
            self._changed.clear()
            await self.advance_if_leading()
            undecided = self.state.cluster is None
            await is_set_within(self._changed, RETRY_SECONDS if undecided else POLL_SECONDS)

    async def advance_if_leading(self) -> None:
        # Below the floor, a member proposes no version, so the cluster can still return to a release that reports 3.6.
        if self._replica.leads and self._replica.store.feature_level >= levels.FLOOR:
            await self._advance()

    async def _advance(self) -> None:
        """Raise the cluster version as far as the members allow, or carry on with a downgrade. Only logs failures."""
        try:
            versions = await self._query_versions()
            if versions is None:
                return
            downgrade_target = self.state.target
            if downgrade_target is None:
                await self._propose_version(min(versions))
            else:
                await self._continue_downgrade(downgrade_target, versions)
        except KvError as error:
            log.debug("could not change the cluster version", reason=error.message)

    async def _propose_version(self, version: MajorMinor) -> None:
        if may_become(self.state, version):
            request = ClusterVersion(version=format_version(version))
            await self._replica.propose_one(Op.CLUSTER_VERSION, request.SerializeToString())
            log.info("cluster version", version=format_version(version))

    async def _continue_downgrade(self, target: MajorMinor, member_versions: list[MajorMinor]) -> None:
        await self._propose_version(target)
        if set(member_versions) == {target}:
            cancellation = DowngradeRequest(action=DowngradeRequest.CANCEL)  # etcd ends a downgrade this way too
            await self._replica.propose_one(Op.DOWNGRADE, cancellation.SerializeToString())
            log.info("downgrade complete", version=format_version(target))

    async def _query_versions(self) -> list[MajorMinor] | None:
        """Return the versions of all members that have ever started, or None if one of them does not report it."""
        peers = self._peers
        others = [member for member in peers.table() if member.id != self._replica.member_id]
        # A member publishes its name at its first start, but may be connected before that.
        started = [member.id for member in others if member.name or peers.is_connected(member.id)]
        views = await query_members(self._calls, peers, started)

        versions = [OWN_VERSION]
        for view in views.values():
            if view is None:
                return None
            version = parse_minor(view.version)
            if version is None:
                return None
            versions.append(version)
        return versions

"""The client's calls that inspect and maintain the cluster: members, feature levels, snapshots and alarms."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final, Literal

from kvstore.client import types
from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.errors import DataLoss, NoMajority, Unimplemented, UpgradeRequired
from kvstore.pb import peer_pb2, rpc_pb2

DEFRAGMENT_TIMEOUT_SECONDS: Final = 600.0
SNAPSHOT_TIMEOUT_SECONDS: Final = 600.0  # a member builds the whole file before it sends the first byte


class ClusterCalls:
    """The part of `Client` for the cluster's members and maintenance."""

    _calls: Calls
    _pool: EndpointPool

    async def member_list(self, *, linearizable: bool = True, timeout: float | None = None) -> types.MemberList:
        """Return the members of the cluster and their addresses.

        linearizable: if False, return the serving member's local view, which is available without a quorum.
        """
        request = rpc_pb2.MemberListRequest(linearizable=linearizable)
        return types.MemberList.of(await self._calls.read(lambda e: e.cluster.MemberList, request, timeout))

    async def refresh_endpoints(self, *, timeout: float | None = None) -> None:
        """Fetch the addresses of all voting members and add them to this client's endpoints for failover.

        Call it again after membership changes. The addresses are the members' `--advertise-client-urls`, which must be
        reachable from this program.
        """
        member_list = await self.member_list(linearizable=False, timeout=timeout)
        urls: list[str] = []
        for member in member_list.members:
            has_started = bool(member.name)
            if has_started and not member.is_learner:
                urls += member.client_urls
        self._pool.learn(urls)

    async def peers(self, *, timeout: float | None = None) -> types.PeerList:
        """Return each member's reachability and replication lag, and the autopilot's next action for it.

        This call needs neither a leader nor a quorum.
        """
        request = peer_pb2.ListPeersRequest()
        return types.PeerList.of(await self._calls.read(lambda e: e.peers.List, request, timeout))

    async def set_voters(self, voters: int | None, *, timeout: float | None = None) -> None:
        """Set the target number of voters. The cluster promotes learners or demotes voters to reach it.

        voters: preferably an odd number. With None, every member votes, up to the leader's `--voters-max`.
        """
        request = peer_pb2.SetVotersRequest(voters=voters or 0)
        await self._calls.mutate(lambda e: e.peers.SetVoters, request, timeout)

    async def cluster_time(self, *, timeout: float | None = None) -> types.ClusterTime:
        """Return the cluster time, which is used for history and task timers, and each member's clock skew."""
        return types.ClusterTime.of(await self._calls.read(lambda e: e.peers.Time, peer_pb2.TimeRequest(), timeout))

    async def correct_time(self, *, timeout: float | None = None) -> float:
        """Set the cluster time to the voters' clocks. Returns the seconds that it was ahead, negative if behind."""
        request = peer_pb2.CorrectTimeRequest()
        return (await self._calls.mutate(lambda e: e.peers.CorrectTime, request, timeout)).corrected / 1e9

    async def feature_level(self, *, timeout: float | None = None) -> int:
        """Return the cluster's feature level. Raises `Unimplemented` if the server reports none, as etcd does."""
        return (await self._calls.read(lambda e: e.peers.Features, peer_pb2.FeaturesRequest(), timeout)).level

    async def check_feature_level(self, level: int, *, timeout: float | None = None) -> None:
        """Raise `UpgradeRequired`, with the reason, unless the cluster has this level or could be raised to it."""
        request = peer_pb2.FeaturesRequest(needed_level=level, only_check=True)
        try:
            features = await self._calls.read_small(lambda e: e.peers.Features, request, timeout)
        except Unimplemented as error:
            raise UpgradeRequired(f"the server has no feature level ({error.message})") from None
        if max(features.level, features.usable_level) < level:
            raise UpgradeRequired(f"cannot use feature level {level} yet: this member runs an older release")

    async def raise_feature_level(self, *, timeout: float | None = None) -> int:
        """Raise the feature level to the newest and return it. No member can be rolled back afterwards. Requires root.

        Raises `PreconditionFailed` if a member is older or holds the level, and `Unavailable` if one stays
        unreachable until the timeout.
        """
        request = peer_pb2.RaiseFeatureLevelRequest()
        return (await self._calls.repeat(lambda e: e.peers.RaiseFeatureLevel, request, timeout)).level

    async def member_invite(self, ttl: int = 3600, *, timeout: float | None = None) -> str:
        """Return a token that lets one new member join with `kvstore serve --join ADDRESS --join-token TOKEN`.

        ttl: the seconds for which the token is valid.
        """
        request = peer_pb2.InviteRequest(seconds=ttl)
        return (await self._calls.mutate(lambda e: e.peers.Invite, request, timeout)).token

    async def member_add(
        self, peer_urls: Sequence[str], *, learner: bool = False, timeout: float | None = None
    ) -> types.MemberAdded:
        """Add a member to the cluster. Start it afterwards with `--initial-cluster-state=existing`.

        peer_urls: the addresses at which the other members will reach the new member.
        learner: add it as a learner, which receives all data but does not vote until `member_promote`.

        Raises `ClientError` if too few members are connected to add one safely.
        """
        request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=learner)
        return types.MemberAdded.of(await self._calls.mutate(lambda e: e.cluster.MemberAdd, request, timeout))

    async def member_remove(self, member_id: int, *, timeout: float | None = None) -> types.MemberList:
        """Remove a member permanently and return the remaining members. Its process exits, and its id is not reused.

        member_id: an id from `member_list`. Raises `NotFound` if there is no such member.
        """
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        return types.MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberRemove, request, timeout))

    async def member_update(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: float | None = None
    ) -> types.MemberList:
        """Replace a member's peer URLs.

        member_id: an id from `member_list`. Raises `NotFound` if there is no such member.
        peer_urls: the addresses at which the other members will reach the member.
        """
        request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
        return types.MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberUpdate, request, timeout))

    async def member_promote(self, member_id: int, *, timeout: float | None = None) -> types.MemberList:
        """Promote a learner to a voter.

        member_id: an id from `member_list`. Raises `PreconditionFailed` until the learner has caught up.
        """
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        return types.MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberPromote, request, timeout))

    async def move_leader(self, member_id: int, *, timeout: float | None = None) -> None:
        """Transfer leadership to another member. The current leader must be this client's only endpoint.

        member_id: the id of a voter.
        """
        request = rpc_pb2.MoveLeaderRequest(targetID=member_id)
        await self._calls.mutate(lambda e: e.maintenance.MoveLeader, request, timeout)

    async def status(self, endpoint: str | None = None, *, timeout: float | None = None) -> types.Status:
        """Return a member's version, database size, Raft state and errors.

        endpoint: the address of the member, or None for any member.
        """
        request = rpc_pb2.StatusRequest()
        return types.Status.of(await self._calls.read(lambda e: e.maintenance.Status, request, timeout, endpoint))

    async def hash_kv(
        self, endpoint: str | None = None, *, revision: int = 0, timeout: float | None = None
    ) -> types.HashKv:
        """Return a hash of a member's keys. Different hashes at the same revisions indicate corruption.

        endpoint: the address of the member, or None for any member.
        revision: the last revision to include, or 0 for the current revision.
        """
        request = rpc_pb2.HashKVRequest(revision=revision)
        return types.HashKv.of(await self._calls.read(lambda e: e.maintenance.HashKV, request, timeout, endpoint))

    async def snapshot(
        self, endpoint: str | None = None, *, stale: bool = False, timeout: float = SNAPSHOT_TIMEOUT_SECONDS
    ) -> AsyncGenerator[types.SnapshotPart]:
        """Stream a snapshot of a member. Concatenate the `blob` of each part to obtain the snapshot file.

        endpoint: the address of the member, or None for any member.
        stale: accept a member that cannot reach a majority, and may lack writes, instead of raising `NoMajority`.
        timeout: the seconds to wait for each part. The member builds the whole file before it sends the first part.

        Raises `DataLoss` if the checksum does not match, and `Unavailable` if the connection breaks. A download cannot
        be resumed, because another member would produce a different file.
        """
        stream = await self._calls.open(lambda e: e.maintenance.Snapshot, rpc_pb2.SnapshotRequest(), timeout, endpoint)
        digest = hashlib.sha256()
        # The final part is the checksum of the others, so each part is hashed only when the next arrives.
        last_blob = b""
        async with aclosing(stream.messages(timeout)) as messages:
            async for message in messages:
                if not stale:
                    _check_confirmed(message, "snapshot")
                part = types.SnapshotPart.of(message)
                digest.update(last_blob)
                last_blob = part.blob
                yield part
        if last_blob != digest.digest():
            raise DataLoss("the received snapshot is corrupt or incomplete")

    async def backup(
        self, endpoint: str | None = None, *, stale: bool = False, timeout: float = 60.0
    ) -> AsyncGenerator[types.SnapshotPart]:
        """Stream a complete, unencrypted backup of a member. Concatenate the `blob` of each part to obtain the file.

        endpoint: the address of the member, or None for any member.
        stale: accept a member that cannot reach a majority, and may lack writes, instead of raising `NoMajority`.
        timeout: the seconds to wait for each part.

        A part's `remaining` counts the bytes of the store before compression. Raises `Unavailable` if the connection
        breaks; the download cannot be resumed.
        """
        stream = await self._calls.open(lambda e: e.peers.Backup, peer_pb2.BackupRequest(), timeout, endpoint)
        async with aclosing(stream.messages(timeout)) as messages:
            async for message in messages:
                if not stale:
                    _check_confirmed(message, "backup")
                yield types.SnapshotPart.of(message)

    async def alarms(self, *, timeout: float | None = None) -> types.AlarmList:
        """Return the active alarms.

        NOSPACE means that the quota is exhausted, and rejects writes that need more space. CORRUPT means that a
        member's data is corrupt, and makes that member refuse clients.
        """
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        return types.AlarmList.of(await self._calls.read(lambda e: e.maintenance.Alarm, request, timeout))

    async def alarm_disarm(self, alarm: types.Alarm, *, timeout: float | None = None) -> types.AlarmList:
        """Clear an alarm after freeing space or replacing the corrupt member. Returns the cleared alarms.

        alarm: an alarm returned by `alarms`.
        """
        action = rpc_pb2.AlarmRequest.DEACTIVATE
        kind = rpc_pb2.AlarmType.Value(alarm.type)
        request = rpc_pb2.AlarmRequest(action=action, memberID=alarm.member_id, alarm=kind)
        return types.AlarmList.of(await self._calls.mutate(lambda e: e.maintenance.Alarm, request, timeout))

    async def defragment(self, endpoint: str, *, timeout: float = DEFRAGMENT_TIMEOUT_SECONDS) -> None:
        """Make a member return unused disk space to the operating system. It keeps serving requests meanwhile.

        endpoint: the address of the member.
        """
        # Defragmenting changes no data, so it is retried like a read.
        await self._calls.read(lambda e: e.maintenance.Defragment, rpc_pb2.DefragmentRequest(), timeout, endpoint)

    async def downgrade(
        self, action: Literal["validate", "enable", "cancel"], version: str = "", *, timeout: float | None = None
    ) -> types.Downgrade:
        """Prepare the cluster for members of the previous minor version.

        action: "validate" checks whether a downgrade is possible, "enable" starts it, and "cancel" cancels it.
        version: the target version, such as "3.5". It is not needed to cancel.

        Raises `InvalidRequest` or `PreconditionFailed` if the downgrade is not possible.
        """
        action_code = rpc_pb2.DowngradeRequest.DowngradeAction.Value(action.upper())
        request = rpc_pb2.DowngradeRequest(action=action_code, version=version)
        return types.Downgrade.of(await self._calls.mutate(lambda e: e.maintenance.Downgrade, request, timeout))


def _check_confirmed(message: rpc_pb2.SnapshotResponse, what: str) -> None:
    """Raise `NoMajority` if the member failed to confirm with a majority that it is up to date.

    The member reports that by omitting the cluster's id from the header.
    """
    if message.HasField("header") and not message.header.cluster_id:
        advice = "try another member, or pass stale=True to get what this one has"
        raise NoMajority(f"the member could not reach a majority, so its {what} may lack writes; {advice}")

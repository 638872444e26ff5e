"""etcdserverpb.Maintenance: this member's status, alarms and maintenance operations. Most need no quorum."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

from kvstore.common.histogram import HASHES, HASHES_BY_REVISION
from kvstore.errors import NO_LEADER
from kvstore.operations.backup.etcd.save import SnapshotFiles, blobs
from kvstore.operations.defragment import Defragmenter
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.services.downloads import until_stalled
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import MaintenanceServicer
from kvstore.store.access import Auth
from kvstore.store.leadership import Leadership
from kvstore.store.membership.peers import Peers
from kvstore.store.membership.versions import ClusterVersions
from kvstore.store.replica import Replica, try_linearizable
from kvstore.store.services.permissions import check, check_root, identify, while_allowed
from kvstore.store.space.alarms import Alarms, text_of
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.erasing import comparable_view
from kvstore.version import ETCD_VERSION


class MaintenanceService(MaintenanceServicer):
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        peers: Peers,
        alarms: Alarms,
        quota: Quota,
        versions: ClusterVersions,
        leadership: Leadership,
        eraser: Eraser,
        defragmenter: Defragmenter,
        snapshot_files: SnapshotFiles,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._peers = peers
        self._alarms = alarms
        self._quota = quota
        self._versions = versions
        self._leadership = leadership
        self._eraser = eraser
        self._defragmenter = defragmenter
        self._snapshot_files = snapshot_files

    def _header(self) -> pb.ResponseHeader:
        return self._replica.header_message(self._replica.store.current_revision)

    async def Status(self, request: pb.StatusRequest, context: Any) -> pb.StatusResponse:
        replica = self._replica
        raft = replica.status()
        size = replica.store.size_bytes()
        leader_errors = [] if replica.has_leader else [NO_LEADER.message]
        return pb.StatusResponse(
            header=self._header(),
            version=ETCD_VERSION,
            dbSize=size,
            leader=replica.leader_id,
            raftIndex=raft.commit,
            raftTerm=raft.term,
            raftAppliedIndex=replica.store.applied_index,
            errors=[*leader_errors, *map(text_of, self._alarms.affecting)],
            dbSizeInUse=size,
            isLearner=self._peers.is_learner,
            storageVersion=self._versions.cluster,
            downgradeInfo=self._versions.downgrade_info,
            dbSizeQuota=self._quota.flag,
        )

    async def HashKV(self, request: pb.HashKVRequest, context: Any) -> pb.HashKVResponse:
        # Another member may already have acknowledged the requested revision, so try to catch up first.
        if request.revision > self._replica.store.current_revision:
            await try_linearizable(self._replica)
        with await comparable_view(self._replica.store) as view:
            with HASHES_BY_REVISION.time():
                value, compact_revision, revision = await hash_kv(view, request.revision)
            header = self._replica.header_message(view.current_revision)
        return pb.HashKVResponse(
            header=header,
            hash=value,
            compact_revision=compact_revision or -1,  # as in etcd, -1 means that nothing was compacted yet
            hash_revision=revision,
        )

    async def Hash(self, request: pb.HashRequest, context: Any) -> pb.HashResponse:
        """Hash the keys. etcd hashes its database file, but kvstore's files differ between members."""
        with await comparable_view(self._replica.store) as view:
            with HASHES.time():
                value, _, _ = await hash_kv(view, revision=0)  # 0 means the current revision
            header = self._replica.header_message(view.current_revision)
        return pb.HashResponse(header=header, hash=value)

    async def Alarm(self, request: pb.AlarmRequest, context: Any) -> pb.AlarmResponse:
        if request.action != pb.AlarmRequest.GET:
            await check_root(self._replica, self._auth, context)
        response = await self._alarms.answer(request)
        # A GET is authorised only now, because `answer` has passed the read barrier and the permissions are current.
        if request.action == pb.AlarmRequest.GET:
            check(self._auth.table.refuse_user(identify(self._auth, context)))
        response.header.CopyFrom(self._header())
        return response

    async def Defragment(self, request: pb.DefragmentRequest, context: Any) -> pb.DefragmentResponse:
        """Reclaim disk space. As in etcd, the response has no header."""
        await self._defragmenter.run()
        return pb.DefragmentResponse()

    async def Downgrade(self, request: pb.DowngradeRequest, context: Any) -> pb.DowngradeResponse:
        await check_root(self._replica, self._auth, context)
        response = await self._versions.downgrade(request)
        response.header.CopyFrom(self._header())
        return response

    async def MoveLeader(self, request: pb.MoveLeaderRequest, context: Any) -> pb.MoveLeaderResponse:
        await self._leadership.move_to(request.targetID)
        return pb.MoveLeaderResponse()

    @while_allowed(lambda table, who, _: table.refuse_backup(who))
    async def Snapshot(self, request: pb.SnapshotRequest, context: Any) -> AsyncIterator[pb.SnapshotResponse]:
        async with aclosing(until_stalled(self._replica, self._eraser, self._snapshot())) as responses:
            async for response in responses:
                yield response

    async def _snapshot(self) -> AsyncGenerator[pb.SnapshotResponse]:
        # etcd sends no header here. An empty one tells our clients that this member could not reach a majority.
        header = None if await try_linearizable(self._replica) else pb.ResponseHeader()
        async with self._snapshot_files.file() as file:
            async for blob, remaining in blobs(file):
                yield pb.SnapshotResponse(
                    header=header, remaining_bytes=remaining, blob=blob, version=file.storage_version
                )

"""kvstore.v1.Peers: the status of members, invitations, consistency checks, repair, backups and the cluster time.

A response that does not depend on the keys has the revision 0 in its header.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from io import BytesIO
from typing import Any, Final

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.common.idempotency import RETENTION_MS
from kvstore.errors import MEMBER_NOT_FOUND, Code, KvError
from kvstore.operations.backup.complete.archive import KIND, Header
from kvstore.operations.backup.complete.codec import Decoder
from kvstore.operations.consistency.comparison import NOBODY
from kvstore.operations.consistency.corruption import CorruptionMonitor
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.load.top import Top
from kvstore.operations.overview import Overview
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.operations.services.downloads import until_stalled
from kvstore.pb import peer_pb2 as pb
from kvstore.pb.command_pb2 import AccessSettings
from kvstore.pb.peer_pb2_grpc import PeersServicer
from kvstore.pb.rpc_pb2 import ResponseHeader, SnapshotResponse
from kvstore.queues.state.tasks.admission.permissions import workers_need_write
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import user_of
from kvstore.store.clocks.clocks import Clocks
from kvstore.store.joining.admission import Admission
from kvstore.store.levels.gate import FeatureGate
from kvstore.store.levels.level_request import is_blank
from kvstore.store.membership.membership import Membership
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import check, check_root, check_user, identify, queue_readers, while_allowed
from kvstore.store.state.command import Op

# In etcd's ranges, a zero byte is the lowest key. As a range's end, it means that there is no end.
_FIRST_KEY: Final = b"\0"
_OPEN_END: Final = b"\0"


def _is_current_backup(first_blob: bytes) -> bool:
    """Whether the backup's header says that the member had caught up with a majority when it took the backup."""
    decoder = Decoder(BytesIO(first_blob), name="the backup", kind=KIND)
    return Header.from_json(decoder.header).is_current


class PeersService(PeersServicer):
    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        peers: Peers,
        features: FeatureGate,
        clocks: Clocks,
        membership: Membership,
        admission: Admission,
        eraser: Eraser,
        corruption: CorruptionMonitor,
        backups: Backups,
        shipper: LogShipper,
        overview: Overview,
        top: Top,
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._peers = peers
        self._features = features
        self._clocks = clocks
        self._membership = membership
        self._admission = admission
        self._eraser = eraser
        self._corruption = corruption
        self._backups = backups
        self._shipper = shipper
        self._overview = overview
        self._top = top

    async def List(self, request: pb.ListPeersRequest, context: Any) -> pb.ListPeersResponse:
        """Query all members for their status."""
        user = user_of(self._auth, ContextCaller(context))
        peers = await self._overview.look()
        table = self._auth.table
        sees_all_users = not table.enabled or table.is_root(user)
        for peer in peers:
            overload = peer.standing.overload
            if overload.method and overload.user != user and not sees_all_users:
                overload.Clear()
        return pb.ListPeersResponse(
            header=self._replica.header_message(revision=0),
            peers=peers,
            voters_wanted=self._replica.cluster.voters_wanted(),
        )

    async def Top(self, request: pb.TopRequest, context: Any) -> pb.TopResponse:
        own_id = self._replica.member_id
        members = await asyncio.gather(*[self._top.query(one, one.id == own_id) for one in self._peers.known()])
        return pb.TopResponse(header=self._replica.header_message(revision=0), members=members)

    async def SetVoters(self, request: pb.SetVotersRequest, context: Any) -> pb.SetVotersResponse:
        await check_root(self._replica, self._auth, context)
        await self._membership.want_voters(request.voters)
        return pb.SetVotersResponse(header=self._replica.header_message(revision=0))

    async def Invite(self, request: pb.InviteRequest, context: Any) -> pb.InviteResponse:
        await check_root(self._replica, self._auth, context)
        token = await self._admission.invite(request.seconds)
        return pb.InviteResponse(header=self._replica.header_message(revision=0), token=token)

    async def Time(self, request: pb.TimeRequest, context: Any) -> pb.TimeResponse:
        clocks = self._clocks
        await clocks.measure()
        time = clocks.cluster_time()
        skews = clocks.skews()
        members = self._peers.table()
        return pb.TimeResponse(
            header=self._replica.header_message(revision=0),
            time=time,
            ahead=time - clocks.agreed_time(),
            is_agreed=clocks.is_agreed,
            clocks=[pb.MemberClock(member=member.message(), skew=skews.get(member.id)) for member in members],
        )

    async def Features(self, request: pb.FeaturesRequest, context: Any) -> pb.FeaturesResponse:
        """Report the feature level and the limits. If the client needs a higher level, check that it can be raised."""
        replica = self._replica
        if not request.local:
            await self._features.catch_up()
        if request.linearizable:
            await replica.linearizable()

        usable_level = await self._usable_level(request.needed_level, context)
        return pb.FeaturesResponse(
            header=replica.header_message(revision=0),
            level=replica.store.feature_level,
            usable_level=usable_level,
            origin=0 if is_blank(replica.store) else replica.cluster.origin,
            epoch=replica.store.epoch.id,
            log_time_ms=replica.log_time() // 1_000_000,
            retention_ms=RETENTION_MS,
            max_txn_ops=replica.config.max_txn_ops,
            max_request_bytes=replica.config.max_request_bytes,
        )

    async def _usable_level(self, needed_level: int, context: Any) -> int:
        """Return the level to which the cluster could be raised if it lacks `needed_level`. This changes nothing.

        Fails with KvError if the level would have to rise, but cannot.
        """
        store = self._replica.store
        must_rise = store.feature_level < needed_level <= levels.NEWEST
        if not must_rise:
            return store.feature_level

        who = identify(self._auth, context)
        check(store.auth.refuse_user(who))
        await self._features.check_raising()
        return max(store.feature_level, levels.NEWEST)  # the level always rises to the newest

    async def RaiseFeatureLevel(self, request: pb.RaiseFeatureLevelRequest, context: Any) -> pb.FeaturesResponse:
        who = await check_root(self._replica, self._auth, context)
        await self._features.raise_level(who.user)
        return await self.Features(pb.FeaturesRequest(), context)

    async def CorrectTime(self, request: pb.CorrectTimeRequest, context: Any) -> pb.CorrectTimeResponse:
        who = await check_root(self._replica, self._auth, context)
        corrected = await self._clocks.correct(who.user, who.revision)
        return pb.CorrectTimeResponse(header=self._replica.header_message(revision=0), corrected=corrected)

    async def Access(self, request: pb.AccessRequest, context: Any) -> pb.AccessResponse:
        who = await check_user(self._replica, self._auth, context)
        return await self._access(who)

    async def SetAccess(self, request: AccessSettings, context: Any) -> pb.AccessResponse:
        replica = self._replica
        who = await check_root(replica, self._auth, context)
        if not request.workers_need_write:
            raise KvError(Code.INVALID_ARGUMENT, "kvstore: workers_need_write cannot be turned off")
        raw = request.SerializeToString()
        tag = idempotency_tag_of(ContextCaller(context), bytes([Op.ACCESS]), raw)
        await replica.propose_one(Op.ACCESS, raw, who.user, who.revision, tag=tag)
        return await self._access(who)

    async def _access(self, who: Identity) -> pb.AccessResponse:
        """Report the access settings, and the ranges that the user may read and write."""
        table = self._auth.table
        response = pb.AccessResponse(
            header=self._replica.header_message(revision=0),
            workers_need_write=workers_need_write(table, self._replica.store.feature_level),
        )
        for low, high in table.readable(who.user, _FIRST_KEY, None):
            response.readable.add(key=low, range_end=high or _OPEN_END)
        for low, high in table.writable(who.user):
            response.writable.add(key=low, range_end=high or _OPEN_END)
        response.is_restricted = table.refuse_root(who) is not None
        if not response.is_restricted:
            response.queue_readers.extend(await queue_readers(self._replica, self._auth))
        return response

    @while_allowed(lambda table, who, _: table.refuse_backup(who))
    async def Backup(self, request: pb.BackupRequest, context: Any) -> AsyncIterator[SnapshotResponse]:
        await self._shipper.name_timeline()  # a backup identifies its cluster by this name
        async with aclosing(until_stalled(self._replica, self._eraser, self._backups.stream())) as parts:
            blob, remaining = await anext(parts)  # the file's header
            # As in Maintenance.Snapshot, an empty response header says that this member could not reach a majority.
            header = None if _is_current_backup(blob) else ResponseHeader()
            yield SnapshotResponse(header=header, blob=blob, remaining_bytes=remaining)
            async for blob, remaining in parts:
                yield SnapshotResponse(blob=blob, remaining_bytes=remaining)

    async def Repair(self, request: pb.RepairRequest, context: Any) -> pb.RepairResponse:
        await check_root(self._replica, self._auth, context)
        member = self._peers.row(request.member)
        if member is None:
            raise MEMBER_NOT_FOUND.fresh()
        request.reason = request.reason or "requested by an operator"
        await self._corruption.repair(request)
        return pb.RepairResponse()

    async def Check(self, request: pb.CheckRequest, context: Any) -> pb.CheckResponse:
        """Compare the members' hashes of one part of the keys. The client continues at `next_key`."""
        await check_root(self._replica, self._auth, context)
        corruption = self._corruption
        member_ids = [member.id for member in self._peers.table()]
        result = await corruption.comparison.part(request.key, request.revision, members=member_ids)
        task_hashes = await corruption.task_hashes.compare(result.hashes) if request.with_tasks else {}

        members = []
        for member in self._peers.table():
            checked = pb.CheckedMember(
                member=member.message(), hash=result.hashes.get(member.id, 0), wrong=result.wrong.get(member.id, [])
            )
            if member.id in task_hashes:
                checked.tasks_hash = task_hashes[member.id]
            if member.id in result.errors:
                checked.error = result.errors[member.id].message
            members.append(checked)

        return pb.CheckResponse(
            header=self._replica.header_message(self._replica.store.current_revision),
            revision=result.revision,
            compact_revision=result.compact_revision,
            next_key=result.next_key,
            members=members,
            # Differences for which no member can be blamed are listed under NOBODY.
            disputed=result.wrong.get(NOBODY, []),
        )

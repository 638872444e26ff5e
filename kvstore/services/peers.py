"""kvstore.v1.Peers: the status of members, invitations, consistency checks, repair, backups and the cluster time."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from io import BytesIO
from typing import Any, Final

from kvstore.auth.table import Identity
from kvstore.backup.complete.archive import KIND, Header
from kvstore.backup.complete.codec import Decoder
from kvstore.common.idempotency import RETENTION_MS
from kvstore.errors import MEMBER_NOT_FOUND
from kvstore.mvcc import schema
from kvstore.pb import peer_pb2 as pb
from kvstore.pb.command_pb2 import AccessSettings
from kvstore.pb.peer_pb2_grpc import PeersServicer
from kvstore.pb.rpc_pb2 import ResponseHeader, SnapshotResponse
from kvstore.rpc.server.generated import ContextCaller
from kvstore.server.maintenance.comparison import NOBODY
from kvstore.server.members.features import VOTER_TARGET
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.server import KvServer
from kvstore.services.downloads import until_stalled
from kvstore.services.permissions import check, check_root, check_user, identify, queue_readers, while_allowed
from kvstore.state.command import Op

# Clients that predate `only_check` need at most this level, and look for the result of the check in `level`.
OLD_CLIENT_LEVEL_MAX: Final = schema.LEVEL_WORKFLOWS


class PeersService(PeersServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server

    async def List(self, request: pb.ListPeersRequest, context: Any) -> pb.ListPeersResponse:
        return pb.ListPeersResponse(
            header=self._server.header_message(revision=0),
            peers=await self._server.overview.look(),
            voters_wanted=self._server.cluster.voters_wanted(),
        )

    async def SetVoters(self, request: pb.SetVotersRequest, context: Any) -> pb.SetVotersResponse:
        await check_root(self._server, context)
        await self._server.features.require(VOTER_TARGET)
        await self._server.membership.want_voters(request.voters)
        return pb.SetVotersResponse(header=self._server.header_message(revision=0))

    async def Invite(self, request: pb.InviteRequest, context: Any) -> pb.InviteResponse:
        await check_root(self._server, context)
        token = await self._server.admission.invite(request.seconds)
        return pb.InviteResponse(header=self._server.header_message(revision=0), token=token)

    async def Time(self, request: pb.TimeRequest, context: Any) -> pb.TimeResponse:
        clocks = self._server.clocks
        await clocks.measure()
        time = clocks.cluster_time()
        skews = clocks.skews()
        members = self._server.peers.table()
        return pb.TimeResponse(
            header=self._server.header_message(revision=0),
            time=time,
            ahead=time - clocks.agreed_time(),
            is_agreed=clocks.is_agreed,
            clocks=[pb.MemberClock(member=member.message(), skew=skews.get(member.id)) for member in members],
        )

    async def Features(self, request: pb.FeaturesRequest, context: Any) -> pb.FeaturesResponse:
        """Report the feature level and the limits. If the client needs a higher level, check that it can be raised."""
        server = self._server
        await server.features.catch_up()
        if request.linearizable:
            await server.linearizable()

        needed_level = request.needed_level
        reachable_level = 0  # unknown, unless the client needs more than the current level
        if server.store.feature_level < needed_level <= schema.LEVEL_NEWEST:
            check(server.store.auth.refuse_user(identify(server, context)))
            await server.features.check_raising(f"feature level {needed_level}")
            reachable_level = schema.LEVEL_NEWEST

        level = server.store.feature_level
        # A current client reads `usable_level`. An old client would give up unless `level` itself is high enough.
        is_old_client = not request.only_check and needed_level <= OLD_CLIENT_LEVEL_MAX
        return pb.FeaturesResponse(
            header=server.header_message(revision=0),
            level=max(level, needed_level) if is_old_client else level,
            usable_level=max(level, reachable_level),
            log_time_ms=server.log_time() // 1_000_000,
            retention_ms=RETENTION_MS if level >= schema.LEVEL_WRITES else 0,
            max_txn_ops=server.config.max_txn_ops,
            max_request_bytes=server.config.max_request_bytes,
        )

    async def RaiseFeatureLevel(self, request: pb.RaiseFeatureLevelRequest, context: Any) -> pb.FeaturesResponse:
        who = await check_root(self._server, context)
        await self._server.features.require_level(f"feature level {schema.LEVEL_NEWEST}", user=who.user)
        await self._server.versions.advance()
        return await self.Features(pb.FeaturesRequest(), context)

    async def CorrectTime(self, request: pb.CorrectTimeRequest, context: Any) -> pb.CorrectTimeResponse:
        who = await check_root(self._server, context)
        corrected = await self._server.clocks.correct(who.user, who.revision)
        return pb.CorrectTimeResponse(header=self._server.header_message(revision=0), corrected=corrected)

    async def Access(self, request: pb.AccessRequest, context: Any) -> pb.AccessResponse:
        return await self._access(await check_user(self._server, context))

    async def SetAccess(self, request: AccessSettings, context: Any) -> pb.AccessResponse:
        server = self._server
        who = await check_root(server, context)
        raw = request.SerializeToString()
        await server.features.require_level("access settings", schema.LEVEL_TASK_INDEX, who.user)
        tag = idempotency_tag_of(ContextCaller(context), bytes([Op.ACCESS]), raw)
        await server.propose_one(Op.ACCESS, raw, who.user, who.revision, tag=tag)
        return await self._access(who)

    async def _access(self, who: Identity) -> pb.AccessResponse:
        table = self._server.auth.table
        response = pb.AccessResponse(
            header=self._server.header_message(revision=0), workers_need_write=table.workers_need_write
        )
        for low, high in table.readable(who.user, b"\0", None):
            response.readable.add(key=low, range_end=high or b"\0")
        for low, high in table.writable(who.user):
            response.writable.add(key=low, range_end=high or b"\0")
        response.is_restricted = table.refuse_root(who) is not None
        if not response.is_restricted:
            response.queue_readers.extend(await queue_readers(self._server))
        return response

    @while_allowed(lambda table, who, _: table.refuse_backup(who))
    async def Backup(self, request: pb.BackupRequest, context: Any) -> AsyncIterator[SnapshotResponse]:
        await self._server.shipper.name_timeline()
        async with aclosing(until_stalled(self._server, self._server.backups.stream())) as parts:
            blob, remaining = await anext(parts)  # the file's header
            decoder = Decoder(BytesIO(blob), "the backup", KIND, ())
            is_current = Header.from_json(decoder.header).is_current
            # As in Maintenance.Snapshot, an empty response header says that this member could not reach a majority.
            header = None if is_current else ResponseHeader()
            yield SnapshotResponse(header=header, blob=blob, remaining_bytes=remaining)
            async for blob, remaining in parts:
                yield SnapshotResponse(blob=blob, remaining_bytes=remaining)

    async def Repair(self, request: pb.RepairRequest, context: Any) -> pb.RepairResponse:
        await check_root(self._server, context)
        if self._server.peers.row(request.member) is None:
            raise MEMBER_NOT_FOUND.fresh()
        await self._server.corruption.repair(request.member, request.reason or "requested by an operator")
        return pb.RepairResponse()

    async def Check(self, request: pb.CheckRequest, context: Any) -> pb.CheckResponse:
        await check_root(self._server, context)
        result = await self._server.corruption.comparison.part(request.key, request.revision)
        return pb.CheckResponse(
            header=self._server.header_message(self._server.store.current_revision),
            revision=result.revision,
            compact_revision=result.compact_revision,
            next_key=result.next_key,
            members=[
                pb.CheckedMember(
                    member=member.message(),
                    hash=result.hashes.get(member.id, 0),
                    wrong=result.wrong.get(member.id, []),
                    error=result.errors[member.id].message if member.id in result.errors else "",
                )
                for member in self._server.peers.table()
            ],
            # Differences for which no member can be blamed are listed under NOBODY.
            disputed=result.wrong.get(NOBODY, []),
        )

"""etcdserverpb.Cluster: lists and changes the members. As in etcd, the headers of this service have no revision."""

from collections.abc import Iterable
from typing import Any

from kvstore.common.urls import unix_path
from kvstore.errors import MEMBER_NOT_FOUND, KvError
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.peer_pb2 import ChangeMembersResponse
from kvstore.pb.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
)
from kvstore.pb.rpc_pb2_grpc import ClusterServicer
from kvstore.server.server import KvServer
from kvstore.services.permissions import check_root
from kvstore.state.checks import good_peer_urls


class ClusterService(ClusterServicer):
    def __init__(self, server: KvServer) -> None:
        self._server = server

    async def MemberList(self, request: MemberListRequest, context: Any) -> MemberListResponse:
        if request.linearizable:
            await self._server.linearizable()
        return MemberListResponse(
            header=self._server.header_message(0),
            members=[member.message() for member in self._server.peers.listed()],
        )

    async def MemberAdd(self, request: MemberAddRequest, context: Any) -> MemberAddResponse:
        urls = self._peer_urls(request.peerURLs)
        self._server.membership.check_quorum(request.isLearner)
        await check_root(self._server, context)
        done = await self._change(MemberChange.ADD, Member(peerURLs=urls, isLearner=request.isLearner))
        return MemberAddResponse(header=self._server.header_message(0), member=done.member, members=done.members)

    async def MemberRemove(self, request: MemberRemoveRequest, context: Any) -> MemberRemoveResponse:
        await check_root(self._server, context)
        done = await self._change(MemberChange.REMOVE, Member(ID=request.ID))
        return MemberRemoveResponse(header=self._server.header_message(0), members=done.members)

    async def MemberUpdate(self, request: MemberUpdateRequest, context: Any) -> MemberUpdateResponse:
        await check_root(self._server, context)
        try:
            urls = self._peer_urls(request.peerURLs)
        except KvError:
            await self._server.linearizable()
            if request.ID not in {member.id for member in self._server.cluster.members()}:
                raise MEMBER_NOT_FOUND.fresh() from None  # etcd checks this first
            raise
        done = await self._change(MemberChange.UPDATE, Member(ID=request.ID, peerURLs=urls))
        return MemberUpdateResponse(header=self._server.header_message(0), members=done.members)

    async def MemberPromote(self, request: MemberPromoteRequest, context: Any) -> MemberPromoteResponse:
        await check_root(self._server, context)
        done = await self._change(MemberChange.PROMOTE, Member(ID=request.ID))
        return MemberPromoteResponse(header=self._server.header_message(0), members=done.members)

    def _peer_urls(self, urls: Iterable[str]) -> list[str]:
        """Validate peer URLs. Unix sockets are accepted only if the cluster already uses them.

        Any other cluster may span machines, or have members of earlier builds, which would exit on applying such a URL.
        """
        known = [url for member in self._server.cluster.members() for url in member.peer_urls]
        return good_peer_urls(urls, allow_unix=any(map(unix_path, known)))

    async def _change(self, op: MemberChange.Op.ValueType, member: Member) -> ChangeMembersResponse:
        return await self._server.membership.change(MemberChange(op=op, member=member))

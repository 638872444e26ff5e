"""etcdserverpb.Cluster: lists and changes the members. As in etcd, the headers of this service have no revision."""

from collections.abc import Sequence
from typing import Any

from kvstore.common.urls import unix_path
from kvstore.errors import MEMBER_NOT_FOUND, Code, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.peer_pb2 import ChangeMembersResponse
from kvstore.pb.rpc_pb2_grpc import ClusterServicer
from kvstore.store.access import Auth
from kvstore.store.membership.membership import Membership
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check_root
from kvstore.store.state.checks import good_peer_urls


class ClusterService(ClusterServicer):
    def __init__(self, replica: Replica, auth: Auth, peers: Peers, membership: Membership) -> None:
        self._replica = replica
        self._auth = auth
        self._peers = peers
        self._membership = membership

    async def MemberList(self, request: pb.MemberListRequest, context: Any) -> pb.MemberListResponse:
        if request.linearizable:
            await self._replica.linearizable()
        return pb.MemberListResponse(
            header=self._replica.header_message(revision=0),
            members=[member.message() for member in self._peers.listed()],
        )

    async def MemberAdd(self, request: pb.MemberAddRequest, context: Any) -> pb.MemberAddResponse:
        urls = self._peer_urls(request.peerURLs)
        self._membership.check_quorum(request.isLearner)
        await check_root(self._replica, self._auth, context)
        result = await self._change(MemberChange.ADD, pb.Member(peerURLs=urls, isLearner=request.isLearner))
        return pb.MemberAddResponse(
            header=self._replica.header_message(revision=0), member=result.member, members=result.members
        )

    async def MemberRemove(self, request: pb.MemberRemoveRequest, context: Any) -> pb.MemberRemoveResponse:
        await check_root(self._replica, self._auth, context)
        result = await self._change(MemberChange.REMOVE, pb.Member(ID=request.ID))
        return pb.MemberRemoveResponse(header=self._replica.header_message(revision=0), members=result.members)

    async def MemberUpdate(self, request: pb.MemberUpdateRequest, context: Any) -> pb.MemberUpdateResponse:
        await check_root(self._replica, self._auth, context)
        try:
            urls = self._peer_urls(request.peerURLs)
        except KvError:
            await self._replica.linearizable()
            if request.ID not in {member.id for member in self._replica.cluster.members()}:
                raise MEMBER_NOT_FOUND.fresh() from None  # etcd reports an unknown member before a bad URL
            raise
        result = await self._change(MemberChange.UPDATE, pb.Member(ID=request.ID, peerURLs=urls))
        return pb.MemberUpdateResponse(header=self._replica.header_message(revision=0), members=result.members)

    async def MemberPromote(self, request: pb.MemberPromoteRequest, context: Any) -> pb.MemberPromoteResponse:
        await check_root(self._replica, self._auth, context)
        result = await self._change(MemberChange.PROMOTE, pb.Member(ID=request.ID))
        return pb.MemberPromoteResponse(header=self._replica.header_message(revision=0), members=result.members)

    def _peer_urls(self, urls: Sequence[str]) -> list[str]:
        """Validate peer URLs. Unix sockets are accepted only if the cluster already uses them.

        Any other cluster may span several machines.
        """
        if self._replica.config.auth.is_required and any(url.lower().startswith("http://") for url in urls):
            raise KvError(Code.INVALID_ARGUMENT, "kvstore: a cluster with a cluster key needs https:// for its peers")
        existing_urls = [url for member in self._replica.cluster.members() for url in member.peer_urls]
        return good_peer_urls(urls, allow_unix=any(map(unix_path, existing_urls)))

    async def _change(self, op: MemberChange.Op.ValueType, member: pb.Member) -> ChangeMembersResponse:
        return await self._membership.change(MemberChange(op=op, member=member))

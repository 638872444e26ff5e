"""v3electionpb.Election: elections for programs that have gRPC but no client library.

etcd's implementation is in server/etcdserver/api/v3election.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Any, Final, final

from kvstore.errors import Code, KvError
from kvstore.pb import v3election_pb2 as pb
from kvstore.pb.v3election_pb2_grpc import ElectionServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.rpc.server.local import LocalMethods
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import client_of
from kvstore.store.services.lock_queue import Contender, Queue, Waiters, new_lease
from kvstore.store.services.loopback import InnerClient

MISSING_LEADER: Final = KvError(Code.UNKNOWN, '"leader" field must be provided')
NO_LEADER: Final = KvError(Code.UNKNOWN, "election: no leader")
NOT_LEADER: Final = KvError(Code.UNKNOWN, "election: not leader")


@final
class ElectionService(ElectionServicer):
    def __init__(self, methods: LocalMethods, auth: Auth, waiters: Waiters) -> None:
        self._inner_client = partial(InnerClient, methods, auth=auth)
        self._auth = auth
        self._waiters = waiters

    async def Campaign(self, request: pb.CampaignRequest, context: Any) -> pb.CampaignResponse:
        """Wait without a time limit until the caller is the leader.

        As in etcd, the response's header has the revision at which the caller joined the election.
        """
        queue = Queue(self._waiters, self._inner_client(context), request.name)
        with self._waiters.slots.take(client_of(self._auth, ContextCaller(context))):
            joined = await queue.join(request.lease, request.value)
            # The lease may have expired during the wait. etcd does not check that, and tells the caller that it leads.
            if await queue.wait_first(joined) is None:
                raise NOT_LEADER.fresh()
        contender = joined.contender
        leader = pb.LeaderKey(name=request.name, key=contender.key, rev=contender.revision, lease=contender.lease)
        return pb.CampaignResponse(header=joined.header, leader=leader)

    async def Proclaim(self, request: pb.ProclaimRequest, context: Any) -> pb.ProclaimResponse:
        contender = _contender(self._inner_client(context), request)
        if not contender.lease:
            contender.lease = await new_lease(self._inner_client(context))
        put = await contender.put(request.value)
        if not put.succeeded:
            raise NOT_LEADER.fresh()
        return pb.ProclaimResponse(header=put.header)

    async def Leader(self, request: pb.LeaderRequest, context: Any) -> pb.LeaderResponse:
        oldest = await Queue(self._waiters, self._inner_client(context), request.name).first()
        if not oldest.kvs:
            raise NO_LEADER.fresh()
        return pb.LeaderResponse(header=oldest.header, kv=oldest.kvs[0])

    async def Observe(self, request: pb.LeaderRequest, context: Any) -> AsyncIterator[pb.LeaderResponse]:
        """Stream the leader's value whenever the leader changes or proclaims a new value."""
        queue = Queue(self._waiters, self._inner_client(context), request.name)
        with self._waiters.slots.take(client_of(self._auth, ContextCaller(context))):
            async with aclosing(queue.observe()) as values:
                async for header, kv in values:
                    yield pb.LeaderResponse(header=header, kv=kv)

    async def Resign(self, request: pb.ResignRequest, context: Any) -> pb.ResignResponse:
        """Give up leadership. As in etcd, this also succeeds for a contender that no longer leads."""
        contender = _contender(self._inner_client(context), request)
        deleted = await contender.delete()
        return pb.ResignResponse(header=deleted.header)


def _contender(inner: InnerClient, request: pb.ProclaimRequest | pb.ResignRequest) -> Contender:
    """Return the contender that the request's `leader` field names. That field comes from Campaign's response."""
    if not request.HasField("leader"):
        raise MISSING_LEADER.fresh()
    leader = request.leader
    return Contender(inner, leader.key, leader.rev, leader.lease)
